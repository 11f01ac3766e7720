"""What the views of an amended study say about its sites, its rounds and its best model."""

import pytest
from msgspec.structs import replace

from appliance.node.status.amendment_views import revision_views
from appliance.node.status.data_views import with_data
from appliance.node.status.training_view import _describe_cause
from appliance.protocol.operator_requests import SetAmendment
from appliance.sdk.methods.builder import describe_methods
from appliance.sdk.methods.revisions import revision_facts
from tests.unit.federation.studies.amended_run import NEW_CODE, STUDY, Run
from tests.unit.node.api.entries import details


def test_methods_omit_a_site_only_from_the_revision_that_it_refused():
    run = Run()
    amended = run.amend("bc", rounds=replace(STUDY.rounds, last=20))
    run.decide(amended, "d", approves=False)
    run.train(0.9)
    run.train(0.8, absent={"d": "approval"})
    run.decide(amended, "c", approves=False)  # it leaves after training

    views = revision_views(run.state)

    assert [view.refused_by for view in views] == [[], ["d"]]
    assert "sites: a, b and c;" in dict(revision_facts(views))["Revision 2"]


def selection_warning(run):
    return with_data(details(run.state.study).view, run.state, studies={}).data.selection_warning


@pytest.mark.parametrize(("target", "named"), [(2, []), (3, [2])])
def test_former_best_is_neither_the_best_nor_a_discarded_model(target, named):
    run = Run(replace(STUDY, rounds=replace(STUDY.rounds, last=20)))
    run.train(0.9)
    amended = run.amend(task=NEW_CODE)
    run.train(0.5, 0.8, 0.7, 0.9)
    assert not run.submit("a", SetAmendment("s", amended.digest, "withdraw"))
    run.train(0.9)
    assert sorted(run.state.lineage.former_best) == [2, 4]

    run.roll_back(target)
    run.train(0.5)

    former = selection_warning(run).partition("before")[2]
    assert [version for version in (2, 4) if f"version {version} " in former] == named
    assert bool(selection_warning(run)) == bool(named)


def test_limit_that_took_effect_too_late_is_not_reported_as_the_trained_rounds():
    run = Run()
    amended = run.amend("bc", rounds=replace(STUDY.rounds, last=2))
    run.train(0.9, 0.8)
    run.decide(amended, "d")
    run.train(0.7, 0.6)
    state = run.state
    assert (state.state, state.trained_rounds, state.state_reason) == ("finished", 3, "it has trained 2 rounds")

    methods = describe_methods(replace(details(amended), revisions=revision_views(state)))

    assert "3 rounds" in _describe_cause(state, ["loss"])
    assert dict(methods.model)["Rounds"].startswith("3")
