"""The model with which ``study prepare`` tries a study of the cluster."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from appliance.cli.study import prepare
from tests.unit.cli.study.review_helpers import SCRIPT
from tests.unit.node.api.entries import details


@pytest.mark.parametrize(("stored", "expected"), [({"own", "source"}, b"own"), ({"source"}, b"source"), (set(), None)])
def test_trial_uses_the_initial_model_or_else_its_source(monkeypatch, tmp_path, stored, expected):
    digests = {"loans": ["own"], "earlier": ["other", "source"]}
    api = SimpleNamespace(
        lineage=lambda name: [SimpleNamespace(digest=each, here=each in {*stored, "other"}) for each in digests[name]],
        model=lambda entry: entry.digest.encode(),
    )
    monkeypatch.setattr(prepare, "NodeApi", lambda _: api)
    study = replace(SCRIPT, initial="study:earlier")
    started = replace(details(study), initial_model="own", source_model="source", source_study="earlier")

    base = prepare._find_base_model(SimpleNamespace(state=tmp_path), prepare._Target("loans", study, started))
    assert (base and base.content) == expected
