"""The responses that skip finished studies agree with those that visit all studies."""

from msgspec.structs import replace

from appliance.protocol.operator_requests import SetStudyState
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.operators import start, submit_request, toy_study


def _assert_consistent(node):
    full = node.status()
    for view in full.studies:
        partial = node.active_status(view.name)
        names = {shown.name for shown in partial.studies}
        assert view.name in names

        studies = [listed for listed in full.studies if listed.name in names]
        readiness = {name: listed for name, listed in full.readiness.items() if name in names}
        # The disk is real, so its free space changes.
        expected = replace(full, studies=studies, readiness=readiness, disk=partial.disk, nodes=partial.nodes)
        assert partial == expected

    for details in node.studies():
        assert node.studies_named(details.view.name) == [details]
    for details in node.archived_studies():
        assert node.studies_named(details.view.name, archived=True) == [details]
        assert node.studies_named(details.view.name) == []
    assert node.studies_named("unknown", archived=True) == []


def test_responses_for_one_study_agree_with_full_responses(tmp_path):
    async def scenario():
        async with running(tmp_path, nodes=3) as cluster:
            leader = await cluster.wait_for_leader()
            node = cluster[leader]
            await cluster.wait_for_round(1)
            [first] = node._core.studies.by_name
            await submit_request(cluster, leader, SetStudyState(study=first, to="pause"))

            for name, initial in (("a", None), ("b", "study:a"), ("c", "study:b"), ("d", None)):
                await start(cluster, leader, toy_study(name, last=1, initial=initial))
                _assert_consistent(node)
                await cluster.until(lambda name=name: node._core.studies.by_name[name].state == "finished")
                _assert_consistent(node)
            assert [view.name for view in node.active_status().studies] == [first, "d"]

            await submit_request(cluster, leader, SetStudyState(study="a", to="delete"))
            await cluster.run(2)
            _assert_consistent(node)
            assert list(node._services.trainer.info.studies) == [first, "b", "c", "d"]

    run_on_virtual_time(scenario())
