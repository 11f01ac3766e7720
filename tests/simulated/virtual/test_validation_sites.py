"""Validation-only sites evaluate every model, but have no influence on the weights and count towards no quorum."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.common.errors import OperatorError
from tests.simulated.virtual import site_faults
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import require_approval, set_approval, start
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished
from tests.simulated.virtual.study_rounds_helpers import ONE_ROUND
from tests.simulated.virtual.threads import virtual_sleep
from tests.simulated.virtual.validation_sites_helpers import make_study

TRAINERS = "node0", "node1", "node2"


def digests(cluster, study):
    return [model.digest for model in lineage(cluster, study)]


@pytest.mark.release
@pytest.mark.parametrize("site_metrics", ["shared", UNSET])
@on_virtual_time
async def test_validation_site_changes_metrics_but_not_models(tmp_path, site_metrics):
    async with running(tmp_path, nodes=4, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        orders = []

        def record_slowly(order, result):
            orders.append(order)
            virtual_sleep(3.0)
            return result

        cluster["node3"]._services.trainer.change_result = record_slowly
        await start(cluster, "node0", make_study("with", "node3", site_metrics=site_metrics))
        await cluster.until(lambda: cluster["node0"].status().nodes["node3"].text.startswith("is evaluating"))
        assert not cluster["node0"].status().problems
        await wait_until_finished(cluster, "with")
        assert not cluster.faults()
        cluster.kill("node3")
        await start(cluster, "node0", make_study("without", site_metrics=site_metrics))
        await start(cluster, "node0", make_study("absent", "node3", last=1, site_metrics=site_metrics))
        await wait_until_finished(cluster, "without", "absent")

        assert digests(cluster, "with") == digests(cluster, "without")
        assert digests(cluster, "absent")[:3] == digests(cluster, "with")[:3]
        work = [(order.kind, order.study_round) for order in orders]
        assert work == [("describe", 0), ("judge", 1), ("judge", 2), ("judge", 3), ("judge", 0)]
        for ours, theirs in zip(lineage(cluster, "with")[2:], lineage(cluster, "without")[2:], strict=True):
            assert (ours.samples, ours.absent) == (theirs.samples, {})
            assert 3 * ours.judged.samples == 4 * theirs.judged.samples
        if site_metrics:
            sites = cluster["node0"].lineage(1, "with")[0].sites
            assert (sites["node3"].samples, sites["node3"].share, sites["node3"].metrics.samples) == (0, 0, 20)
            assert sum(sites[name].share for name in TRAINERS) == pytest.approx(1)


@pytest.mark.release
@on_virtual_time
async def test_validation_sites_do_not_vote(tmp_path):
    """Three of five sites find every model after the first trained one much worse."""

    def counts(order):
        return Counts.of(1000, 1000, 0.01) if order.study_round in (1, 2) else Counts.of(1000, 0, 9.0)

    async with running(tmp_path, nodes=5, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        for name in ("node2", "node3", "node4"):
            site_faults.claim_metrics(cluster, name, counts)
        await start(cluster, "node0", make_study("s", "node2", "node3", "node4", last=4, trusted_sites=True))
        await wait_until_finished(cluster, "s")
        assert not any(model.because for model in lineage(cluster, "s"))
        assert cluster["node0"]._core.studies.by_name["s"].progress.sites.reference.keys() == {"node0", "node1"}


@pytest.mark.release
@on_virtual_time
async def test_validation_sites_do_not_replace_training_sites(tmp_path):
    async with running(tmp_path, nodes=5, rounds=ONE_ROUND, start=False) as cluster:
        require_approval(cluster, "node2")
        cluster.start()
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", make_study("s", "node3", "node4", last=2))
        await cluster.run(3)
        status = cluster["node0"].status()
        assert (status.studies[-1].needs, status.studies[-1].lacks, lineage(cluster, "s")) == (3, 1, [])
        await set_approval(cluster, "node2", "s", approves=True)
        await cluster.until(lambda: len(lineage(cluster, "s")) == 2)
        cluster.kill("node2")
        await cluster.run(15)
        assert len(lineage(cluster, "s")) == 2
        assert cluster["node0"].status().verdict == "Training is waiting for node2."
        cluster.start("node2")
        await wait_until_finished(cluster, "s")


@on_virtual_time
async def test_invalid_validation_sites_are_rejected_at_start(tmp_path):
    cases = {
        "node9 is not a member": make_study("s", "node9", trusted_sites=True),
        "leaves none": make_study("s", *TRAINERS, trusted_sites=True),
        "needs 3 updates.*trusted_sites": make_study("s", "node2"),
        "twice": make_study("s", "node2", "node2", trusted_sites=True),
        'needs privacy.exchange = "sum"': make_study("s", "node2", site_metrics=UNSET, exchange="sealed"),
        "no effect": replace(make_study("s", "node2", last=0), initial="study:toy"),
    }
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        for message, study in cases.items():
            with pytest.raises(OperatorError, match=message):
                await start(cluster, "node0", study)
