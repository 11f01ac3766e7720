"""A script's variant may differ only by the allowed values of its arguments."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.consent.approvals import VariantApproval
from appliance.consent.variant_rules import compare_settings
from appliance.protocol.settings import Rounds, Training
from appliance.protocol.study import Study
from tests.unit.consent.argument_rules_helpers import ALLOWED, DIGEST, script

OTHER_DIGEST = "sha256:" + "b" * 64


@pytest.mark.parametrize(
    ("original", "variant", "is_covered"),
    [
        ("--lr 0.1 --rows 50", "--lr 0.03 --rows 50", True),
        ("--lr 0.1 --rows 50", "--lr=0.03 --rows 50", True),
        ("--rows 50 --lr=0.1", "--rows 50 --lr 0.03", True),
        ("--lr 0.1", "--lr 0.1", True),
        ("--lr 0.1", "--lr -1", True),
        ("--amp --lr 0.1 data -- x", "--amp --lr 0.03 data -- x", True),
        ("--lr 0.1", "--lr 0.2", False),
        ("--lr 0.1", "--lr=0.03,-1", False),
        ("--lr 0.1", "--lr", False),
        ("--lr 0.1", "", False),
        ("--lr 0.1", "--lr 0.03 --lr 9", False),
        ("--lr 0.1", "--lr 0.03 --l 9", False),
        ("--lr 0.1", "--l 0.03", False),
        ("--lr 0.1", "--lr 0.03 9", False),
        ("--lr 0.1", "--lr 0.03 rows=1", False),
        ("--lr 0.1", "-- --lr 0.03", False),
        ("--lr 0.1 --rows 50", "--lr 0.03", False),
        ("--lr 0.1 --rows 50", "--lr 0.03 --rows 1", False),
        ("--lr 0.1 --rows 50", "--rows 50 --lr 0.03", False),
        ("--lr 0.1 50", "--lr=0.03 50", False),
        ("--tag --lr 0.1", "--tag --lr=0.03", False),
        ("--lr 0.1 --lr 0.1", "--lr 0.03 --lr 0.1", False),
        ("-- --lr 0.1", "-- --lr 0.03", False),
        ("--lr --private", "--lr 0.03", False),
        ("--rows 50", "--rows 50 --lr 0.03", False),
    ],
)
def test_command_line_may_differ_only_by_an_allowed_value(original, variant, is_covered):
    errors = compare_settings(script(original), script(variant), ALLOWED).errors
    assert (not errors) is is_covered, errors


@pytest.mark.parametrize(
    ("variant", "is_covered"),
    [("optim.lr=2 wd=3", True), ("optim.lr=3 wd=2", False), ("optim.lr 2 wd=1", False), ("+optim.lr=2 wd=1", False)],
)
def test_each_override_has_its_own_values(variant, is_covered):
    errors = compare_settings(script("optim.lr=1 wd=1"), script(variant), {"optim.lr": ("2",), "wd": ("3",)}).errors
    assert (not errors) is is_covered, errors


@pytest.mark.parametrize(
    "variant",
    [
        script("--lr 0.03", bundle=OTHER_DIGEST),
        script("--lr 0.03", packages={"numpy": "2"}),
        script("--lr 0.03", requirements={"numpy": "2"}),
        script("--lr 0.03", files={"weights": DIGEST}),
        script("", options={"script": "other.py", "arguments": ["--lr", "0.03"]}),
        script("", options={"script": "train.py", "arguments": {"--lr": "0.03"}}),
        script("", options={"script": "train.py", "arguments": ["--lr", 0.03]}),
        replace(script("--lr 0.03"), training=Training(seed=7)),
        replace(script("--lr 0.03"), rounds=Rounds(last=4)),
    ],
)
def test_other_settings_must_stay(variant):
    assert compare_settings(script("--lr 0.1"), variant, ALLOWED).errors


def test_script_has_no_variants_without_a_list_or_with_epsilon():
    original = script("--lr 0.1")
    assert compare_settings(original, original).errors

    private = replace(original, privacy=replace(original.privacy, epsilon=1.0))
    assert compare_settings(private, private, ALLOWED).errors


def test_allowed_arguments_are_stored_only_if_used():
    plain = VariantApproval(study=Study(name="a"), proposer="a", started_at=1.0, initial_model=None, count=1)
    assert set(msgspec.to_builtins(plain)) == {"study", "proposer", "started_at", "initial_model", "count"}
