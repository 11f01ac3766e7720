"""What the views of an amended study say about its sites, its rounds and its best model."""

from msgspec.structs import replace

from appliance.node.status.amendment_views import revision_views
from appliance.sdk.methods.revisions import revision_facts
from tests.unit.federation.studies.amended_run import STUDY, Run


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
