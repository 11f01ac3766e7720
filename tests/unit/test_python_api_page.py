"""docs/reference/python-api.md lists exactly the public names of ``p2pfl_node``, with their signatures."""

import inspect
import re
from pathlib import Path
from typing import Protocol

import msgspec
import pytest

import p2pfl_node
from tests.compatibility.releases.surface import PUBLIC_MEMBERS

DOCS = Path(__file__).parents[2] / "docs/reference"
PAGE = (DOCS / "python-api.md").read_text(encoding="utf-8")
RESTRICTED_MEMBERS = {"Counts": PUBLIC_MEMBERS["Counts"] | {"of_labels"}}


def _first_column(page, header):
    """Return the code spans in the first column of the tables with this header."""
    tables = re.findall(rf"^\| {header} \|.*\n((?:\|.*\n)+)", page, re.MULTILINE)
    return [span for table in tables for row in table.splitlines() for span in re.findall("`(.*?)`", row.split("|")[1])]


def _documented(page):
    hooks = _first_column((DOCS / "task-api.md").read_text(encoding="utf-8"), "Member")
    return {*_first_column(page, "Name"), *(f"Task.{hook}" for hook in hooks)}


def _signature(function):
    parameters = inspect.signature(function).parameters.values()
    plain = [each.replace(annotation=inspect.Parameter.empty) for each in parameters if each.name != "self"]
    text = str(inspect.Signature(plain))
    for field in msgspec.structs.fields(function) if hasattr(function, "__struct_fields__") else ():
        if field.default_factory is not msgspec.NODEFAULT:  # msgspec copies an empty default
            text = text.replace(f"{field.name}=<factory>", f"{field.name}={field.default_factory()!r}")
    return text


def _members(cls):
    assigned = re.findall(r"\bself\.(\w+)(?:: [^=\n]+)? = ", inspect.getsource(cls))
    names = {*vars(cls), *inspect.get_annotations(cls), *assigned}
    for name in RESTRICTED_MEMBERS.get(cls.__name__, {name for name in names if not name.startswith("_")}):
        member = getattr(cls, name, None)
        yield name + (_signature(member) if inspect.isroutine(member) else "")


def _public_api():
    for name in p2pfl_node.__all__:
        value = getattr(p2pfl_node, name)
        is_error = inspect.isclass(value) and issubclass(value, Exception)
        is_called = callable(value) and not is_error and Protocol not in getattr(value, "__bases__", ())
        yield name + (_signature(value) if is_called and name not in RESTRICTED_MEMBERS else "")
        if inspect.isclass(value):
            yield from (f"{name}.{member}" for member in _members(value))


def test_page_matches_the_code():
    assert _documented(PAGE) == set(_public_api())


def test_every_argument_of_submit_is_described():
    assert {"self", *_first_column(PAGE, "Argument")} == set(inspect.signature(p2pfl_node.Work.submit).parameters)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("answers_within_s=60.0", "answers_within_s=30.0"),
        ("Site.work(study=None, *, first=None, ", "Site.work(study=None, *, "),
        ("`Work.epochs` |", "|"),
        ("`Node.pause(study)`", "`Node.pause(study)`, `Node.delete(study)`"),
    ],
)
def test_wrong_default_parameter_or_name_is_noticed(old, new):
    assert old in PAGE
    assert _documented(PAGE.replace(old, new)) != set(_public_api())
