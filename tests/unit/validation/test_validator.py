"""The validator: its verdicts, that every rule is needed, and that consensus.md names a verifier for every field."""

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
def test_validator_returns_expected_verdict(name):
    expected, entries, state = CASES[name]
    assert verdict(*entries, **state) == expected


@pytest.mark.parametrize(("module", "function", "line"), RULES, ids=lambda each: getattr(each, "__name__", each))
def test_disabling_any_rule_makes_some_rejected_case_pass(monkeypatch, module, function, line):
    rule = getattr(module, function)
    monkeypatch.setattr(module, function, lambda *args: None if sys._getframe(1).f_lineno == line else rule(*args))
    assert any(expected != "valid" == verdict(*entries, **state) for expected, entries, state in CASES.values())


def test_every_entry_field_has_documented_verifier():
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
