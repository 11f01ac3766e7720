"""The metrics and the journal say when a decision is due, and when a study has ended."""

from prometheus_client.parser import text_string_to_metric_families

from appliance.node.api.metrics import render_metrics
from appliance.node.status.study_events import DECISION_LOG_DELAY_S
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy
from tests.simulated.virtual.amending import amend, decide, state_at
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import set_approval, start, submit_request
from tests.simulated.virtual.table_studies import CONSENSUS, is_finished, prepare_sites, slow_ticks, study

SITES = ("node0", "node1", "node2")
FAMILIES = ("p2pfl_decision_due", "p2pfl_study_ended", "p2pfl_study_paused_itself")


def scrape(cluster, site):
    """Return the labels of a node's samples about events."""
    text = render_metrics(cluster[site], cluster.folder).decode()
    families = [family for family in text_string_to_metric_families(text) if family.name in FAMILIES]
    return [sample.labels for family in families for sample in family.samples]


@on_virtual_time
async def test_each_decision_and_end_is_reported_once_and_not_replayed(tmp_path, caplog):
    def take_events():
        events = [(record.event, record.study) for record in caplog.records if hasattr(record, "event")]
        caplog.clear()
        return events

    with slow_ticks():
        async with running(tmp_path, nodes=3, start=False, consensus=CONSENSUS) as cluster:
            prepare_sites(cluster, asking=["node2"])
            cluster.start()
            await cluster.wait_for_leader()
            await cluster.run(1)
            await start(cluster, "node0", study("s", last=1, privacy=Privacy("sum", sites=SITES)))
            await submit_request(cluster, "node0", SetStudyState("s", "pause"))
            await cluster.run(2 * DECISION_LOG_DELAY_S)
            assert take_events() == [("decision-due", "s")]
            assert scrape(cluster, "node2") == [{"site": "node2", "study": "s", "subject": "study"}]
            assert scrape(cluster, "node1") == []

            await submit_request(cluster, "node0", SetStudyState("s", "resume"))
            await set_approval(cluster, "node2", "s", approves=True)
            await cluster.until(lambda: is_finished(cluster, "s"))
            await cluster.run(3)
            assert take_events() == [("finished", "s")] * 3

            cluster.kill("node2")
            cluster.start("node2")
            await cluster.run(20)
            assert take_events() == []
            assert scrape(cluster, "node2") == [{"study": "s", "outcome": "finished"}]

            extension = await amend(cluster, "node0", "s", last=2)
            await cluster.run(2 * DECISION_LOG_DELAY_S)
            assert take_events() == [("decision-due", "s")]
            assert {"site": "node2", "study": "s", "subject": "amendment"} in scrape(cluster, "node2")

            await decide(cluster, "node2", extension)
            await cluster.until(lambda: state_at(cluster, "node2", "s").trained_rounds == 2)
            await cluster.until(lambda: is_finished(cluster, "s"))
            await cluster.run(3)
            assert take_events() == [("finished", "s")] * 3
