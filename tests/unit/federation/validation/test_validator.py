"""The validator: its verdicts, that every rule is needed, and that consensus.md names a verifier for every field."""

import ast
import re
import sys
from pathlib import Path
from typing import get_args

import pytest

from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import Entry, EntryKind
from appliance.federation.validation import membership, models, requests, validator
from appliance.protocol.log_entries import EntryPayload
from tests.unit.federation.validation.cases import CASES, find_objection, verdict

BACKED_UP = {"too few members asked to add": "admission by half", "is the last voter": "removal of the last voter"}
"""Rules of ``validate_membership`` that give the reason for what a later check refuses too, each with its case."""


def find_rules(module):
    for function in ast.parse(Path(module.__file__).read_text()).body:
        for node in ast.walk(function):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("require", "wait_for"):
                has_backup = any(reason in ast.unparse(node) for reason in BACKED_UP)
                if not (has_backup and function.name == "validate_membership"):
                    yield module, node.func.id, node.lineno


RULES = [rule for module in (membership, models, requests, validator) for rule in find_rules(module)]


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_validator_returns_expected_verdict(name):
    expected, entries, state = CASES[name]
    assert verdict(*entries, **state) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("module", "function", "line"), RULES, ids=lambda each: getattr(each, "__name__", each))
def test_disabling_any_rule_makes_some_rejected_case_pass(monkeypatch, module, function, line):
    rule = getattr(module, function)
    monkeypatch.setattr(module, function, lambda *args: None if sys._getframe(1).f_lineno == line else rule(*args))
    assert any(expected != "valid" == verdict(*entries, **state) for expected, entries, state in CASES.values())


@pytest.mark.parametrize(("reason", "name"), BACKED_UP.items())
def test_rule_with_backup_gives_its_reason(reason, name):
    _, entries, state = CASES[name]
    assert reason in find_objection(*entries, **state).reason


def test_every_entry_field_has_documented_verifier():
    page = (Path(__file__).parents[4] / "docs" / "internals" / "consensus.md").read_text()
    table = page.partition("## Validation")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `([\w-]+)`[^|]*\|([^|]+)\|[^|]+\|[^|]+\|$", table, re.MULTILINE)
    documented = {(kind, field) for kind, fields in rows for field in re.findall(r"`(\w+)`", fields)}
    fields = {
        (kind.__name__, name)
        for kind in (Entry, Membership, *get_args(EntryPayload))
        for name in kind.__struct_fields__
    }
    assert documented == fields | {(kind, "data") for kind in get_args(EntryKind)}
