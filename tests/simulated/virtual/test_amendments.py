"""A study is amended between two rounds, and continues."""

import contextlib

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.operator_requests import RollBack, SetStudyState
from appliance.protocol.settings import Privacy
from tests.simulated.virtual.amending import amend, amended, decide, state_at, withdraw
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import run_at_node, set_approval, start, submit_request
from tests.simulated.virtual.site_faults import slow_down_training
from tests.simulated.virtual.table_studies import (
    CONSENSUS,
    ROWS,
    export_table,
    is_finished,
    prepare_sites,
    slow_ticks,
    states,
    study,
)

THREE = ("node0", "node1", "node2")
FOUR = (*THREE, "node3")


@contextlib.asynccontextmanager
async def training(folder, settings, *, asking=(), rounds=1):
    """Yield a cluster of four nodes, once a study has trained this many rounds."""
    with slow_ticks():
        async with running(folder, nodes=4, start=False, consensus=CONSENSUS) as cluster:
            prepare_sites(cluster, asking)
            cluster.start()
            await cluster.wait_for_leader()
            await cluster.run(1)
            await start(cluster, "node0", settings)
            for site in filter(settings.includes, asking):
                await cluster.until(lambda site=site: "s" in cluster[site]._core.studies.by_name)
                await set_approval(cluster, site, "s", approves=True)
            await cluster.until(lambda: state(cluster).trained_rounds >= rounds)
            yield cluster


def on_sites(sites, last, task="toy", exchange="sum", **rounds):
    return study("s", task, last, privacy=Privacy(exchange, sites=sites), **rounds)


def state(cluster):
    return states(cluster)["s"]


def trained_models(cluster):
    trained = {version for version, round_ in state(cluster).study_rounds() if round_}
    return [model for model in state(cluster).lineage.models if model.version in trained]


async def finish(cluster):
    await cluster.until(lambda: is_finished(cluster, "s") and state(cluster).amendment is None, within_s=300)
    await cluster.run(2)


@on_virtual_time
async def test_study_trains_while_sites_decide_and_loses_no_round(tmp_path):
    async with training(tmp_path, on_sites(THREE, 50), asking=["node2", "node3"]) as cluster:
        revision = await amend(cluster, "node0", "s", sites=FOUR)
        rounds = state(cluster).trained_rounds
        await cluster.until(lambda: state(cluster).trained_rounds > rounds + 1)
        assert cluster["node3"].studies()[0].view.amendment.undecided == ["node2", "node3"]

        await decide(cluster, "node2", revision)
        slow_down_training(cluster, "node1", 15)
        await cluster.run(5)
        rounds = state(cluster).trained_rounds
        await decide(cluster, "node3", revision)
        await cluster.until(lambda: state(cluster).trained_rounds >= rounds + 2)

        old, new = trained_models(cluster)[rounds : rounds + 2]
        assert (old.updates, old.study_digest) == (3, revision.first_digest)
        assert (new.updates, new.study_digest, new.base) == (4, revision.digest, old.digest)
        bases = [base for site, _, base in cluster.observer.trained if site == "node1"]
        assert bases.count(old.base) == bases.count(new.base) == 1


@pytest.mark.parametrize(
    ("task", "exchange"),
    [
        ("network", "sum"),
        pytest.param("trees", "sum", marks=pytest.mark.release),
        pytest.param("toy", "sealed", marks=pytest.mark.release),
    ],
)
def test_extended_study_gives_the_models_of_an_uninterrupted_one(tmp_path, task, exchange):
    first, last = (7, 11) if task == "trees" else (2, 4)
    results = []

    @on_virtual_time
    async def run(*, folder, rounds):
        async with training(folder, on_sites(THREE, rounds, task, exchange)) as cluster:
            await finish(cluster)
            if rounds < last:
                await amend(cluster, "node1", "s", last=last)
                await cluster.until(lambda: state(cluster).trained_rounds == last)
                await finish(cluster)
            assert state(cluster).lineage.get_metrics(state(cluster).lineage.head.version) is not None
            assert len(trained_models(cluster)) == last
            results.append(([model.digest for model in trained_models(cluster)], state(cluster).lineage.best[1]))

    run(folder=tmp_path / "extended", rounds=first)
    if task != "trees":  # their rounding is random
        run(folder=tmp_path / "whole", rounds=last)
        assert results[0] == results[1]


@on_virtual_time
async def test_amendment_replaces_a_round_that_cannot_close_and_can_be_withdrawn(tmp_path):
    async with training(tmp_path, on_sites(FOUR, 50, quorum=3, grace_s=1.0)) as cluster:
        await submit_request(cluster, "node0", SetStudyState("s", "pause"))
        await cluster.run(5)
        await amend(cluster, "node0", "s", sites=THREE)
        await cluster.until(lambda: state(cluster).study.revision == 2)
        assert state(cluster).state == "paused"

        cluster.kill("node2")
        await cluster.run(15)
        await submit_request(cluster, "node0", SetStudyState("s", "resume"))
        rounds = state(cluster).trained_rounds
        await cluster.run(10)
        assert state(cluster).trained_rounds == rounds

        await withdraw(cluster, "node1", state(cluster).study)
        await cluster.until(lambda: state(cluster).trained_rounds > rounds)
        assert len(state(cluster).revisions) == 1

        cluster.start("node2")
        await cluster.run(10)
        await set_approval(cluster, "node1", "s", approves=False)
        await set_approval(cluster, "node3", "s", approves=False)
        await cluster.run(10)
        rounds = state(cluster).trained_rounds
        revision = await amend(cluster, "node0", "s", last=rounds + 1)
        await decide(cluster, "node3", revision)
        await finish(cluster)
        assert trained_models(cluster)[-1].study_digest == revision.digest


@pytest.mark.release
@on_virtual_time
async def test_refusing_site_leaves_only_if_enough_others_remain(tmp_path):
    async with training(tmp_path, on_sites(FOUR, 50), asking=["node2", "node3"]) as cluster:
        revision = await amend(cluster, "node0", "s", last=60)
        await decide(cluster, "node2", revision, approves=False)
        await decide(cluster, "node3", revision, approves=False)
        rounds = state(cluster).trained_rounds
        await cluster.until(lambda: state(cluster).trained_rounds > rounds + 1)
        assert (state(cluster).study.revision, state(cluster).lineage.head.updates) == (1, 4)

        await decide(cluster, "node2", revision)
        await cluster.until(lambda: state(cluster).lineage.head.study_digest == revision.digest)
        assert state(cluster).lineage.head.absent == {"node3": "approval"}

        await withdraw(cluster, "node0", revision)
        await cluster.until(lambda: state(cluster).lineage.head.updates == 4)
        assert [each.is_withdrawal for each in state(cluster).revisions] == [False, False, True]


@pytest.mark.release
@on_virtual_time
async def test_rollback_repeats_no_sum_without_a_removed_site_unless_it_agrees(tmp_path):
    async with training(tmp_path, on_sites(FOUR, 50, "network"), rounds=3) as cluster:
        revision = await amend(cluster, "node0", "s", sites=THREE)
        await cluster.until(lambda: state(cluster).lineage.head.study_digest == revision.digest)
        await submit_request(cluster, "node0", RollBack(2, "s"))
        await cluster.run(20)
        assert state(cluster).lineage.head.rolled_back_to == 2
        assert [exposure.site for exposure in cluster["node0"].studies()[0].view.exposures] == ["node3"]

        await set_approval(cluster, "node3", "s", approves=True, allows_repeat=True)
        await cluster.until(lambda: state(cluster).lineage.head.rolled_back_to is None)
        assert state(cluster).lineage.head.updates == 3


@on_virtual_time
async def test_extension_sends_no_second_evaluation_of_its_model(tmp_path):
    settings = study("s", "network", 1, privacy=Privacy(sites=THREE, site_metrics="shared"))
    async with training(tmp_path, settings) as cluster:
        await finish(cluster)
        final = state(cluster).lineage.last_entry
        await amend(cluster, "node0", "s", last=2, sites=FOUR)
        await cluster.until(lambda: state(cluster).trained_rounds == 2)
        await finish(cluster)

        lineage = state(cluster).lineage
        assert (lineage.head.updates, lineage.head.judged) == (4, None)
        assert lineage.get_metrics(final.version) == final.judged
        assert lineage.best[0] == lineage.head
        assert state(cluster).progress.sites.reports[final.version]["node3"].metrics is None


@on_virtual_time
async def test_extension_trains_on_new_rows_without_evaluating_its_model_again(tmp_path):
    async with training(tmp_path, on_sites(THREE, 1, "network")) as cluster:
        await finish(cluster)
        for site in THREE:
            export_table(cluster, site, ROWS + 100)
        await amend(cluster, "node0", "s", last=2)
        await cluster.until(lambda: state(cluster).trained_rounds == 2)
        assert (state(cluster).lineage.head.updates, state(cluster).lineage.head.judged) == (3, None)
        await finish(cluster)
        assert state(cluster).lineage.best[0] == state(cluster).lineage.head


@pytest.mark.release
@on_virtual_time
async def test_amendment_survives_restarts_of_all_nodes(tmp_path):
    async with training(tmp_path, on_sites(THREE, 2), asking=["node3"]) as cluster:
        await finish(cluster)
        revision = await amend(cluster, "node0", "s", last=4, sites=FOUR)
        await cluster.run(3)
        for site in FOUR:
            cluster.kill(site)
        cluster.start()
        await cluster.wait_for_leader()
        await cluster.run(5)

        await decide(cluster, "node3", revision)
        await cluster.until(lambda: state(cluster).trained_rounds == 3)
        cluster.kill(cluster.leader)
        await cluster.run(1)
        cluster.start(*(set(FOUR) - cluster.up.keys()))
        await finish(cluster)
        assert [model.updates for model in trained_models(cluster)] == [3, 3, 4, 4]


@on_virtual_time
async def test_node_rejects_what_an_amendment_may_not_do(tmp_path):
    async with training(tmp_path, on_sites(THREE, 1)) as cluster:
        await finish(cluster)
        extended = amended(state_at(cluster, "node0", "s"), last=2)
        trusting = replace(extended, privacy=replace(extended.privacy, trusted_sites=True))

        with pytest.raises(OperatorError, match=r"privacy\.trusted_sites"):
            await run_at_node(cluster, "node0", cluster["node0"].amend_study(trusting))
        with pytest.raises(OperatorError, match="takes no part"):
            await amend(cluster, "node3", "s", last=2)
        with pytest.raises(OperatorError, match="--rounds"):
            await amend(cluster, "node0", "s", sites=FOUR)
        with pytest.raises(OperatorError, match="amends"):
            await start(cluster, "node0", replace(extended, name="other"))
        assert state(cluster).amendment is None
