"""The option parser accepts every command that a message advises, or that the documentation shows."""

import ast
import re
import shlex
from pathlib import Path

import click
import pytest

from appliance.cli.main import main

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", ROOT / "ansible" / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES = [page for page in PAGES if page.stem not in {"commands", "problems"}]  # generated, with placeholders
COMMAND_PATTERN = re.compile(r"(?<![\w.-])(?<!-aG )(?<!lib/)p2pfl-node ((?:--)?[a-z](?:'[^'`\n]*'|[^`\n|;&>])*)")
ADVICE_PATTERN = re.compile(r"(?<![\w./-])p2pfl-node ((?:--)?[a-z](?:(?!p2pfl-node)[^`\"\n|;&>(),.:]|[,.:](?=\w))*)")
PLACEHOLDER = "VALUE"
PROSE = re.compile(r"(and|authority|can't|cluster 1|command|configuration|member 1|model can|ran|there|trust)\b|.*\\w")
"""Words that follow the name where it stands for the product, its service or a file format, or is in a regex."""


def find_error(words):
    """Return why the parser rejects a command line. Arguments are not counted, because prose may follow."""
    command = main
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name, *words = words
        if name == PLACEHOLDER:
            return ""
        command = command.get_command(click.Context(command), name)
        if command is None:
            return f"no command {name}"

    try:
        command.make_parser(click.Context(command)).parse_args([*words, PLACEHOLDER])  # prose may omit a last value
    except click.UsageError as error:
        return error.message
    return ""


def find_texts(node):
    """Yield the strings below a node, except docstrings. A formatted value becomes a placeholder."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values)
    elif isinstance(node, ast.Constant):
        if isinstance(node.value, str):
            yield node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from find_texts(child)


def find_advice(text):
    """Return the words of each command in a message, up to the end of its clause."""
    text = re.sub(r"\$?\{[^{}]*\}|%s", f" {PLACEHOLDER} ", text)
    return [match.split() for match in ADVICE_PATTERN.findall(text) if not PROSE.match(match)]


@pytest.mark.parametrize("advice", ["check --study FILE names them", "study aprove {name}", "reset"])
def test_wrong_advice_is_found(advice):
    [text] = find_texts(ast.parse(f'fail(f"it failed; run p2pfl-node " f"{advice}.")'))
    [words] = find_advice(text)
    assert find_error(words)


def test_commands_in_messages_are_accepted():
    commands = []
    for file in ROOT.glob("appliance/**/*"):
        if file.suffix in (".py", ".js", ".txt") and "p2pfl-node " in (source := file.read_text()):
            texts = find_texts(ast.parse(source)) if file.suffix == ".py" else [source]
            commands += [(file.name, words) for text in texts for words in find_advice(text)]

    assert len(commands) > 300
    assert [(name, error) for name, words in commands if (error := find_error(words))] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_commands_and_options_in_docs_exist(page: Path) -> None:
    """Only code blocks and inline code are checked: in prose, the program's name does not start a command."""
    code = "\n".join(re.findall(r"^```.*?^```|`[^`]+`", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL))
    code = code.replace("\\\n", "")
    commands = [shlex.split(command, comments=True) for command in COMMAND_PATTERN.findall(code)]
    assert [words for words in commands if find_error(words)] == []
