"""docs/reference/python-api.md shows exactly the public names of ``p2pfl_node``, which their docstrings describe."""

import ast
import inspect
import re
from pathlib import Path

import pytest
import yaml

import p2pfl_node
from tests.compatibility.releases.surface import PUBLIC_MEMBERS

PAGE = (Path(__file__).parents[2] / "docs/reference/python-api.md").read_text(encoding="utf-8")
DIRECTIVE = re.compile(r"^::: p2pfl_node\.(\S+)\n((?: +.*\n)*)", re.MULTILINE)
RESTRICTED_MEMBERS = {
    "Counts": PUBLIC_MEMBERS["Counts"] | {"of_labels"},
    "OperatorError": {"cause", "kind", "remedy", "command", "os_errno"},
    "NodeGoneError": set(),
}
WITH_EXAMPLE = ("federate", "federate_trainer", "train_private", "Site", "Work", "Counts", "Node", "Task", "Rows")
MAX_EXAMPLE_COLUMNS = 78


def _resolve(name):
    value = p2pfl_node
    for part in name.split("."):
        value = getattr(value, part, None)
    return value


def _members(cls):
    assigned = re.findall(r"\bself\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(cls))
    names = {*vars(cls), *inspect.get_annotations(cls), *assigned}
    return RESTRICTED_MEMBERS.get(cls.__name__, {name for name in names if not name.startswith("_")})


def _public_names():
    names = set(p2pfl_node.__all__)
    for name in p2pfl_node.__all__:
        if inspect.isclass(_resolve(name)):
            names |= {f"{name}.{member}" for member in _members(_resolve(name))}
    return names


def _docstring(name):
    """Return the docstring of a class, a function or a property. Anything else has an empty one."""
    value = _resolve(name)
    can_have_one = inspect.isclass(value) or inspect.isroutine(value) or isinstance(value, property)
    return inspect.cleandoc(value.__doc__ or "") if can_have_one else ""


def _entries(name, section):
    """Return the names in a section of a docstring, such as Args."""
    _, _, rest = _docstring(name).partition(f"\n{section}:\n")
    body = re.split(r"^\S", rest, flags=re.MULTILINE)[0]
    return set(re.findall(r"^ {4}\**(\w+)(?: \(.*?\))?:", body, re.MULTILINE))


def _shown_names(page):
    """Return what mkdocstrings shows: a class's ``members``, or else its public members that have a docstring."""
    names = set()
    for name, text in DIRECTIVE.findall(page):
        names.add(name)
        cls = _resolve(name)
        if not inspect.isclass(cls):
            continue

        options = yaml.safe_load(text)["options"] if text else {}
        members = options.get("members", [member for member in vars(cls) if not member.startswith("_")])
        names |= {f"{name}.{member}" for member in members if _docstring(f"{name}.{member}")}
        names |= {f"{name}.{attribute}" for attribute in _entries(name, "Attributes")}
    return names


def test_page_shows_exactly_the_public_names():
    assert _shown_names(PAGE) == _public_names()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("::: p2pfl_node.federate\n", ""),
        ("::: p2pfl_node.Node.pause\n", ""),
        ("::: p2pfl_node.Node.pause\n", "::: p2pfl_node.Node.pause\n::: p2pfl_node.Node._poll\n"),
        ("of_labels, ", ""),
        ("with_own, ", "with_own, decode_like, "),
    ],
)
def test_missing_or_private_name_is_noticed(old, new):
    assert old in PAGE
    assert _shown_names(PAGE.replace(old, new)) != _public_names()


def test_every_entry_of_the_page_has_a_docstring():
    assert {name for name, _ in DIRECTIVE.findall(PAGE) if not _docstring(name)} == {"__version__"}


def test_lists_of_arguments_are_complete():
    described = {name: arguments for name in _public_names() if (arguments := _entries(name, "Args"))}
    assert described.keys() >= {"federate", "federate_trainer", "train_private", "Site.work", "Work.submit"}

    actual = {name: inspect.signature(_resolve(name)).parameters.keys() - {"self"} for name in described}
    assert described == actual


def test_examples_are_python_and_fit_the_page():
    examples = {name: re.findall(r"```python\n(.*?)```", _docstring(name), re.DOTALL) for name in _public_names()}
    assert [name for name in WITH_EXAMPLE if not examples[name]] == []

    for name, blocks in examples.items():
        for block in blocks:
            ast.parse(block, name)
            assert max(len(line) for line in block.splitlines()) <= MAX_EXAMPLE_COLUMNS, name
