"""The keys that an analysis accepts."""

import msgspec
import pytest

from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error, find_unknown_site_error


def study(privacy=(), **sections):
    content = {"name": "s", "task": {"kind": "analysis"}, "privacy": {"exchange": "sum", **dict(privacy)}, **sections}
    return msgspec.convert(content, Study)


def test_keys_with_an_effect_are_accepted():
    accepted = study({"sites": ["a", "b"], "trusted_sites": True}, rounds={"deadline_s": 5, "interval_s": 1})
    assert find_study_error(accepted, 4) == ""
    assert (accepted.interval_s, study().interval_s) == (1, 0)
    assert "privacy.sites: b" in find_unknown_site_error(accepted, ["a", "c"])


@pytest.mark.parametrize(
    ("key", "sections"),
    [
        ("privacy.epsilon", {"privacy": {"epsilon": 1}}),
        ("privacy.exchange", {"privacy": {"exchange": "sealed"}}),
        ("privacy.site_metrics", {"privacy": {"site_metrics": "shared"}}),
        ("privacy.sites", {"privacy": {"sites": ["a", "b"]}}),
        ("privacy.sites", {"privacy": {"sites": ["a", "b", "b"]}}),
        ("privacy.sites", {"privacy": {"sites": ["a", "b", "b"]}, "task": {}}),
        ("rounds.quorum", {"rounds": {"quorum": 3}}),
        ("rounds.last", {"rounds": {"last": 3}}),
        ("training.epochs", {"training": {"epochs": 2}}),
        ("initial", {"initial": "study:other"}),
    ],
)
def test_error_names_the_key(key, sections):
    assert find_study_error(study(**sections), 4).startswith(f"{key}:")
