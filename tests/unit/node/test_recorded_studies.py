"""A ledger need not hold the rounds of a site's own program."""

import pytest
from msgspec.structs import replace

from appliance.node.handlers.recorded_studies import find_recorded_studies
from tests.unit.federation.studies.provenance_helpers import History


@pytest.mark.parametrize(
    ("fingerprint", "starter", "is_expected"),
    [("ann 1 (3f1c0b9a7d42)", "node0", True), ("", "node0", False), ("", "node1", True), ("own", "node1", False)],
)
def test_rounds_are_expected_in_the_ledger_if_the_trainer_may_have_run_them(fingerprint, starter, is_expected):
    log = History()
    assert log.submit("node0", log.request("a", 1.0, fingerprint=fingerprint)) == ""
    log.train("a", None)
    assert log.studies.apply_model(replace(log.next_proposal("a"), members=1, updates=1))
    log.studies.by_name["a"].started_by = starter

    [record] = find_recorded_studies(log.studies, log.studies.by_name.values(), "node0", frozenset(["node0"]), None)
    assert (record.last_round is not None) == is_expected
