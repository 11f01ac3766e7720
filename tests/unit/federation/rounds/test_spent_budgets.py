"""A private script's study ends once its next round needs sites that have spent their budgets."""

import pytest
from msgspec import UNSET

from appliance.federation.rounds.automatic_requests import SPENT_DELAY_S, SpentBudgetReporter
from appliance.protocol.settings import TaskSettings
from tests.unit.federation.rounds.entries import participation
from tests.unit.federation.studies.provenance_helpers import CODE, History

MEMBERS = ("node0", "node1", "node2")
SCRIPT = TaskSettings("script", bundle=CODE)


def requests(log, absent, node="node0"):
    round_ = participation(log.studies.build_plan(log.studies.by_name["dp"]))
    round_.absent = absent
    reporter = SpentBudgetReporter(node)
    assert not reporter.poll(log.studies, [round_], MEMBERS, 100.0)
    return reporter.poll(log.studies, [round_], MEMBERS, 100.0 + SPENT_DELAY_S)


def trained(mechanism="dp-sgd"):
    log = History(7)
    log.run("dp", 1.0, task=SCRIPT, mechanism=mechanism)
    return log


def test_one_of_the_spent_sites_ends_the_study_with_its_latest_model():
    log = trained()
    head = log.studies.by_name["dp"].lineage.head
    absent = {"node0": "privacy", "node1": "privacy"}
    assert not requests(log, absent, node="node1")

    (request,) = requests(log, absent)
    assert log.submit("node0", request.change) == ""
    state = log.studies.by_name["dp"]
    assert (state.state, state.lineage.head) == ("finished", head)
    assert "node0 and node1" in state.state_reason


@pytest.mark.parametrize("absent", [{"node0": "privacy"}, {"node0": "privacy", "node1": "down"}])
def test_study_continues_while_enough_other_sites_may_train(absent):
    assert not requests(trained(), absent)


def test_other_studies_and_those_without_a_trained_round_are_left_to_the_operator():
    absent = dict.fromkeys(MEMBERS, "privacy")
    assert not requests(trained(mechanism=UNSET), absent)

    log = History(7)
    assert log.submit("node0", log.request("dp", 1.0, task=SCRIPT, mechanism="dp-sgd")) == ""
    log.train("dp", None)
    assert not requests(log, absent)
