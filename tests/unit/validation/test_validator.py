"""The validator's verdicts, that each of its rules is needed, and that consensus.md names a verifier for each field."""

import ast
import re
import sys
from pathlib import Path
from typing import get_args

import pytest

from appliance.protocol.log_entries import EntryPayload
from appliance.raft.membership import Membership
from appliance.raft.messages import Entry, EntryKind
from appliance.validation import membership, models, requests, validator
from tests.unit.validation.cases import CASES, verdict

RULES = [
    (module, node.func.id, node.lineno)
    for module in (membership, models, requests, validator)
    for node in ast.walk(ast.parse(Path(module.__file__).read_text()))
    if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("require", "wait_for")
]


@pytest.mark.parametrize("name", CASES)
def test_verdict(name):
    expected, entries, state = CASES[name]
    assert verdict(*entries, **state) == expected


@pytest.mark.parametrize(("module", "function", "line"), RULES, ids=lambda each: getattr(each, "__name__", each))
def test_without_a_rule_some_case_is_signed(monkeypatch, module, function, line):
    rule = getattr(module, function)
    monkeypatch.setattr(module, function, lambda *what: None if sys._getframe(1).f_lineno == line else rule(*what))
    assert any(expected != "valid" == verdict(*entries, **state) for expected, entries, state in CASES.values())


def test_each_field_of_each_kind_of_entry_has_a_documented_verifier():
    page = (Path(__file__).parents[3] / "docs" / "internals" / "consensus.md").read_text()
    table = page.partition("## Validation")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `([\w-]+)`[^|]*\|([^|]+)\|[^|]+\|[^|]+\|$", table, re.MULTILINE)
    documented = {(kind, field) for kind, fields in rows for field in re.findall(r"`(\w+)`", fields)}
    fields = {
        (kind.__name__, name)
        for kind in (Entry, Membership, *get_args(EntryPayload))
        for name in kind.__struct_fields__
    }
    assert documented == fields | {(kind, "data") for kind in get_args(EntryKind)}
