"""Each site's privacy unit reaches the guarantee of a model, and spending for rows is never shown as for persons."""

import pytest
from msgspec.structs import replace

from appliance.federation.studies.upgrade import upgrade_study
from appliance.protocol.data_reports import DataState
from appliance.protocol.operator_requests import ReportData
from appliance.protocol.settings import TaskSettings
from tests.unit.federation.studies.provenance_helpers import CODE, History


def report(log, name, state):
    request = ReportData(name, log.studies.by_name[name].digest, log.studies.next_round, state)
    return log.submit("node0", request)


def run(log, name, unit, initial=None):
    assert log.submit("node0", log.request(name, 1.0, initial)) == ""
    log.train(name, None)
    if unit != "row":
        assert report(log, name, DataState(privacy_unit=unit)) == ""
    assert log.studies.apply_model(replace(log.next_proposal(name), updates=1, epsilon=0.5))


@pytest.mark.parametrize(
    ("first", "second", "units"),
    [("person", "person", ("person",)), ("row", "row", ("row",)), ("row", "person", ("row", "person"))],
)
def test_model_has_the_units_of_a_deleted_earlier_study(first, second, units):
    log = History(protocol=8)
    run(log, "a", first)
    run(log, "b", second, "study:a")
    log.set_state("a", "delete")

    guarantee = log.shown("b").guarantee
    assert guarantee.units == {"node0": units}
    assert ("for each person" in str(guarantee)) == (units == ("person",))


def test_origin_of_an_earlier_release_counts_as_rows():
    log = History(protocol=7)
    run(log, "a", "row")
    run(log, "b", "person", "study:a")
    assert log.shown("b").guarantee.units == {"node0": ("row", "person")}


@pytest.mark.parametrize(("budget", "changes"), [(None, 0), (1.0, 1)])
def test_unit_is_rejected_without_an_epsilon_or_beside_a_change_of_data(budget, changes):
    log = History(protocol=8)
    log.run("a", budget)
    assert report(log, "a", DataState(privacy_unit="person", changes=changes))


def test_upgrade_ends_a_private_script_with_its_latest_model():
    log = History(protocol=7)
    log.run("a", 1.0, mechanism="dp-sgd", task=TaskSettings("script", bundle=CODE))
    before = log.shown("a")
    state = log.studies.by_name["a"]

    upgrade_study(state)
    assert state.state == "finished"
    assert (log.shown("a").digest, log.shown("a").guarantee) == (before.digest, before.guarantee)
