"""No caller edits or searches an error's message, and one function quotes every printed command."""

import ast
import re
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "appliance"

MESSAGE = re.compile(r"str\(\w*error\)|\b\w*error\.(cause|remedy|args)\b|\b(problem|fault)\.(what|todo)\b|view\.reason")
AFFIX_TEST = re.compile(r"\b(reason|problem|failure)\.(starts|ends)with\b")
TEXT_METHODS = {"replace", "startswith", "endswith", "removeprefix", "removesuffix", "partition", "split", "find"}
REGEX_METHODS = {"search", "match", "fullmatch", "findall", "sub"}
READS_LIBRARY_MESSAGES = {
    "cluster/mesh/dialer.py": "OpenSSL",
    "cluster/mesh/tcp.py": "asyncio",
    "common/config_errors.py": "msgspec",
    "config/toml.py": "tomllib",
    "drafting/from_flower.py": "a Flower app",
    "protocol/base.py": "msgspec",
    "tables/csv_reader.py": "PyArrow",
    "tables/file_formats.py": "PyArrow",
    "trainer/datasets/sample_datasets.py": "PyTorch",
    "trainer/loading/task_errors.py": "a plug-in",
    "trainer/programs/failures.py": "NumPy",
    "tensors/forward_pass.py": "PyTorch",
    "trainer/training/training_loop.py": "PyTorch",
    "trainer/vision.py": "torchvision",
}
"""These libraries have no field for what the module needs to know."""

COMMAND_START = re.compile(r"(\b(p2pfl-node|chmod|chown|curl|sudo)( [\w.+=-]+)*|\b(add|with|give|use) --[a-z-]+) \Z")
FREE_TEXT = re.compile(r"(\w+[._])?(path|file|folder|out|state|prefix|column|value|label)")
"""The names of values that may need quotes. The names of studies, nodes and datasets never do."""
MAY_QUOTE = {"common/shell.py", "environments/layout.py"}  # the second writes a script, and prints nothing


def find_violations(rule, sign, exempt):
    """Apply a rule to the modules in which the pattern ``sign`` occurs. Parsing all modules would be slow."""
    violations = []
    for path in sorted(SOURCE.rglob("*.py")):
        name = path.relative_to(SOURCE).as_posix()
        text = path.read_text()
        if name not in exempt and re.search(sign, text):
            violations += [f"{name}:{node.lineno}" for node in ast.walk(ast.parse(text)) if rule(node)]
    return violations


def is_message(node):
    return MESSAGE.match(ast.unparse(node)) is not None


def edits_or_searches_message(node):
    match node:
        case ast.Assign(targets=[ast.Attribute() as target]):
            return is_message(target)
        case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[text]):
            return is_message(text)
        case ast.Call(func=ast.Attribute(attr=method, value=text) as function) if method in TEXT_METHODS:
            return is_message(text) or AFFIX_TEST.search(ast.unparse(function)) is not None
        case ast.Call(func=ast.Attribute(attr=method), args=arguments) if method in REGEX_METHODS:
            return any(map(is_message, arguments))
    return False


def formats_command_itself(node):
    match node:
        case ast.Attribute(value=ast.Name(id="shlex"), attr="quote" | "join"):
            return True
        case ast.JoinedStr(values=parts):
            return any(map(is_unquoted_argument, parts, parts[1:]))
    return False


def is_unquoted_argument(before, part):
    if not isinstance(before, ast.Constant) or not isinstance(part, ast.FormattedValue):
        return False
    return bool(COMMAND_START.search(before.value) and FREE_TEXT.fullmatch(ast.unparse(part.value)))


@pytest.mark.slow
def test_no_module_edits_or_searches_a_message():
    sign = f"{MESSAGE.pattern}|{AFFIX_TEST.pattern}"
    assert find_violations(edits_or_searches_message, sign, {"common/errors.py", *READS_LIBRARY_MESSAGES}) == []


@pytest.mark.slow
def test_only_format_command_quotes_commands():
    assert find_violations(formats_command_itself, r"shlex|p2pfl-node |chmod|chown|curl|sudo| --", MAY_QUOTE) == []


@pytest.mark.parametrize(
    ("rule", "code"),
    [
        (edits_or_searches_message, "error.args = (text,)"),
        (edits_or_searches_message, "'full' in str(error).lower()"),
        (edits_or_searches_message, "error.cause.replace(a, b)"),
        (edits_or_searches_message, "re.sub(a, b, str(error))"),
        (edits_or_searches_message, "job_wait.reason.startswith(LOADING)"),
        (formats_command_itself, "shlex.quote(a)"),
        (formats_command_itself, "f'run p2pfl-node study start {study_file}'"),
        (formats_command_itself, "f'add --class {value}'"),
    ],
)
def test_rule_finds_its_violation(rule, code):
    assert any(map(rule, ast.walk(ast.parse(code))))
