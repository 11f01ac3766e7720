"""Secure aggregation (``appliance.federation.secagg``) with full nodes."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import numpy as np
import pytest
import torch

from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.common.ids import Digest, Monotonic, NodeName, Round, Term
from appliance.federation.rounds.actions import AggregatorAction
from appliance.federation.rounds.aggregator_state import AggregationResult, AggregatorPhase
from appliance.federation.secagg import decoding, jobs
from appliance.federation.secagg.encoding import VectorLayout
from appliance.federation.secagg.unmasker import Unmasker
from appliance.protocol.messages import MeshMessage
from appliance.protocol.operator_requests import RollBack
from appliance.protocol.secagg_messages import AdvertiseKeys, MaskedRanges, SeedShare, SharesStored
from appliance.protocol.settings import Aggregation, Consensus, Data, Privacy, Rounds
from appliance.system.checksummed import Absent
from tests.simulated.virtual.cluster import TOY, Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.network import VirtualMesh
from tests.simulated.virtual.operators import submit_request
from tests.simulated.virtual.toy import make

SUM = Privacy(exchange="sum")


def withhold_unmask_shares(cluster: Cluster, *names: NodeName) -> None:
    """Stop these nodes from sending unmask shares."""
    for name in names:
        vars(cluster[name]._dispatcher.handlers.secagg.participant.unmasker)["_send_unmask_shares"] = lambda *_: None


def send_shares_until(is_over: Callable[[], bool]) -> Callable[..., None]:
    """Return a ``_send_unmask_shares`` that does nothing once ``is_over()`` is true."""
    send = Unmasker._send_unmask_shares

    def send_unmask_shares(self: Unmasker, *args: Any) -> None:
        if not is_over():
            send(self, *args)

    return send_unmask_shares


@pytest.mark.release
@pytest.mark.parametrize("privacy", [SUM, Privacy("sum", site_metrics="shared")])
@on_virtual_time
async def test_rounds_commit_and_lineage_records_their_cohorts(tmp_path: Path, privacy: Privacy) -> None:
    async with running(tmp_path, privacy=privacy, rounds=Rounds(interval_s=0.0, last=3)) as cluster:
        await cluster.wait_for_round(5)
        assert [model.updates for model in cluster.lineage] == [0, 5, 5, 5, 5, 5]
        assert len({model.roster for model in cluster.lineage[1:]}) == 5
        assert cluster.lineage[-1].is_tally
        assert all(model.judged for model in cluster.lineage[3:])
        # Site i has 8 * 2**i training samples. The first round reveals their total.
        assert {model.samples for model in cluster.lineage[1:]} == {8 + 16 + 32 + 64 + 128}
        assert not cluster.faults()


@on_virtual_time
async def test_update_counts_if_site_crashes_after_masked_sum_is_committed(tmp_path: Path) -> None:
    """Once the masked sum is committed, any four of the five nodes can unmask it."""
    async with running(tmp_path, privacy=SUM, consensus=Consensus()) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        node = cluster[leader]
        victim = next(name for name in cluster.configs if name != leader)
        withhold_unmask_shares(cluster, victim)
        await cluster.until(lambda: node._core.aggregator.phase is AggregatorPhase.UNMASKING)
        round_, now = node._core.studies.next_round, cluster.loop.time()
        cluster.kill(victim)
        await cluster.wait_for_round(round_, within_s=3.0)
        assert cluster.loop.time() - now < 3.0
        assert cluster.lineage[round_].updates == 5


@pytest.mark.ci_cases("AdvertiseKeys")
@pytest.mark.parametrize("last", [AdvertiseKeys, SeedShare, MaskedRanges, SharesStored])
@on_virtual_time
async def test_round_completes_without_site_that_crashes_during_masking(
    tmp_path: Path, last: type[MeshMessage]
) -> None:
    """It crashes instead of sending its first ``last`` message. The others mask again, without retraining."""
    rounds = Rounds(interval_s=0.0, grace_s=0.0)
    async with running(tmp_path, privacy=SUM, consensus=Consensus(), rounds=rounds) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        victim = next(name for name in cluster.configs if name != leader)
        mesh, send = cluster[victim]._services.mesh, VirtualMesh.send

        def sent(self: VirtualMesh, peer: NodeName, message: MeshMessage, *others: Callable[[], None]) -> None:
            if self is not mesh or not isinstance(message, last):
                send(self, peer, message, *others)
            elif victim in cluster.up:
                cluster.kill(victim)

        round_, now = cluster[leader]._core.studies.next_round, cluster.loop.time()
        with mock.patch.object(VirtualMesh, "send", sent):
            await cluster.wait_for_round(round_, leader, within_s=5.0)
        assert victim not in cluster.up
        assert cluster.loop.time() - now < 5.0
        assert cluster.lineage[round_].updates == 4


@on_virtual_time
async def test_new_leader_unmasks_committed_sum(tmp_path: Path) -> None:
    async with running(tmp_path, privacy=SUM, consensus=Consensus(heartbeat_interval_s=0.15)) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        await cluster.until(lambda: cluster[leader]._core.aggregator.phase is AggregatorPhase.UNMASKING)
        masked_sum = cluster[leader]._core.studies.masked_sum
        assert masked_sum is not None
        cluster.kill(leader)
        await cluster.wait_for_round(masked_sum.round)
        model = cluster.lineage[masked_sum.round]
        assert (model.updates, model.roster) == (5, masked_sum.roster)
        assert model.leader != leader


@on_virtual_time
async def test_round_falls_back_to_base_model_with_too_few_share_holders(tmp_path: Path) -> None:
    """With ``colluding`` above the Byzantine fault threshold, unmasking needs four of the five nodes."""
    privacy, rounds = Privacy("sum", colluding=2), Rounds(interval_s=0.0, deadline_s=10.0)
    async with running(tmp_path, privacy=privacy, rounds=rounds) as cluster:
        await cluster.wait_for_round(3)
        leader = await cluster.wait_for_leader()
        withhold_unmask_shares(cluster, *[name for name in cluster.configs if name != leader][:2])
        await cluster.until(lambda: cluster[leader]._core.aggregator.phase is AggregatorPhase.UNMASKING)
        round_ = cluster[leader]._core.studies.next_round
        await cluster.wait_for_round(round_)
        rollback = cluster.lineage[round_]
        assert (rollback.updates, rollback.digest) == (0, cluster.lineage[round_ - 1].digest)
        assert "too few members could help to open the sum" in rollback.because


@on_virtual_time
async def test_committed_sum_is_unmasked_after_set_of_live_nodes_changes(tmp_path: Path) -> None:
    """Four of five hold shares. One of them crashes and the fifth returns, leaving a quorum and three holders."""
    async with running(tmp_path, privacy=SUM, rounds=Rounds(interval_s=0.0, deadline_s=10.0)) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        first, second, *others = (name for name in cluster.configs if name != leader)
        cluster.kill(first)
        await cluster.run_rounds(1)
        withhold_unmask_shares(cluster, leader, second, *others)
        await cluster.until(lambda: cluster[leader]._core.aggregator.phase is AggregatorPhase.UNMASKING)
        round_ = cluster[leader]._core.studies.next_round
        cluster.kill(second)
        cluster.start(first)
        for name in (leader, *others):
            del vars(cluster[name]._dispatcher.handlers.secagg.participant.unmasker)["_send_unmask_shares"]
        await cluster.wait_for_round(round_, within_s=20.0)
        assert cluster.lineage[round_].updates == 4


@pytest.mark.release
@on_virtual_time
async def test_study_finishes_after_final_rollback_despite_missing_site(tmp_path: Path) -> None:
    """Only the same cohort may evaluate this model again, so the evaluation is skipped."""
    rounds = Rounds(last=4, quorum=5, interval_s=0.0, deadline_s=10.0)  # so the last round waits for the rollback
    async with running(tmp_path, privacy=SUM, rounds=rounds) as cluster:
        await cluster.wait_for_round(4)
        with mock.patch("tests.simulated.virtual.cluster.CHECK_INTERVAL_S", 0.005):  # an evaluation takes under 0.1 s
            await cluster.wait_for_round(5)
        leader = await cluster.wait_for_leader()
        cluster.kill(next(name for name in cluster.configs if name != leader))
        await submit_request(cluster, leader, RollBack(3))
        await cluster.until(lambda: cluster.lineage[-1].is_tally, within_s=20.0)
        rollback, tally = cluster.lineage[-2:]
        assert (rollback.rolled_back_to, tally.updates, tally.absent) == (3, 0, {})
        assert tally.judged == cluster.lineage[4].judged is not None
        assert cluster[leader]._core.studies.by_name["toy"].state_reason == "it has trained 4 rounds"


@on_virtual_time
async def test_study_finishes_if_final_evaluation_cannot_be_unmasked(tmp_path: Path) -> None:
    privacy, rounds = Privacy("sum", colluding=2), Rounds(last=3, interval_s=0.0, deadline_s=10.0)
    async with running(tmp_path, privacy=privacy, rounds=rounds) as cluster:
        await cluster.wait_for_round(3)
        leader = await cluster.wait_for_leader()
        study = cluster[leader]._core.studies.by_name["toy"]
        first = next(name for name in cluster.configs if name != leader)
        with mock.patch.object(Unmasker, "_send_unmask_shares", send_shares_until(lambda: bool(study.stop_reason))):
            await cluster.until(
                lambda: bool(study.stop_reason) and cluster[leader]._core.studies.masked_sum is not None
            )
            cluster.kill(first)
            await cluster.until(lambda: cluster.lineage[-1].is_tally, within_s=30.0)
        tally = cluster.lineage[-1]
        assert (tally.updates, tally.judged) == (0, None)


@on_virtual_time
async def test_site_dropout_reveals_neither_exact_sample_count_nor_class_counts(tmp_path: Path) -> None:
    """The totals drop only by the site's reported values: a rounded count, and statistics of a subsample."""
    counts_by_round = dict[Round, Counts]()

    def decode_sum(layout: VectorLayout, *arguments: Any, **options: Any) -> decoding.DecodedSum:
        decoded = decoding.decode_sum(layout, *arguments, **options)
        if decoded.counts is not None:
            counts_by_round[layout.plan.round] = decoded.counts
        return decoded

    task = msgspec.structs.replace(TOY, options={"more": 5, "classes": 2})
    with mock.patch.object(jobs, "decode_sum", decode_sum):
        async with running(tmp_path, privacy=SUM, task=task) as cluster:
            await cluster.wait_for_round(4)
            leader = await cluster.wait_for_leader()
            local = cluster[leader]._services.participant_jobs.evaluations.get("toy")
            number = 3 if leader != "node3" else 2
            cluster.kill(f"node{number}")
            await cluster.run_rounds(4)
            with_it, *_, without_it = (
                model for model in cluster.lineage if model.round in counts_by_round and model.updates
            )
    assert (with_it.updates, without_it.updates) == (5, 4)
    site = make(Data(shard=number), task.options, tmp_path)
    rows, held_out = len(site.training), len(site.held_out)
    assert with_it.samples - without_it.samples == round_down_count(rows) != rows
    _, labels = next(site.held_out.batches([torch.arange(held_out)]))
    leaked = counts_by_round[with_it.round].answers[2] - counts_by_round[without_it.round].answers[2]
    assert leaked.sum() == round_down_count(held_out) != held_out
    assert local is not None
    assert local.metrics.samples == held_out, "a site's own operator must see exact counts"
    assert (leaked != np.bincount(labels)).all()


@on_virtual_time
async def test_leader_cannot_commit_model_that_differs_from_sum(tmp_path: Path) -> None:
    rounds = Rounds(interval_s=0.0, deadline_s=5.0)
    async with running(tmp_path, privacy=SUM, rounds=rounds) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        core, models = cluster[leader]._core, cluster[leader]._services.models
        aggregated, forged = core.aggregator.on_aggregated, list[Digest]()

        def forge_model(term: Term, round_: Round, what: AggregationResult, now: Monotonic) -> list[AggregatorAction]:
            if core.aggregator.phase is not AggregatorPhase.UNMASKING:
                return aggregated(term, round_, what, now)
            honest = models.require(what.digest, "")
            forged.append(models.put(honest[:-4] + bytes(4)))
            core.on_model_stored(forged[-1], now)
            actions = aggregated(term, round_, dataclasses.replace(what, digest=forged[-1]), now)
            current = core.aggregator.current_round
            assert current is not None
            current.stored_by |= core.aggregator.membership.members  # pretend that all nodes store it
            return [*actions, *core.aggregator.tick(now)]

        vars(core.aggregator)["on_aggregated"] = forge_model
        await cluster.until(lambda: forged)
        await cluster.until(lambda: cluster.leader not in {None, leader})
        await cluster.run_rounds(2)
        assert not {model.digest for model in cluster.lineage} & {*forged}


@pytest.mark.parametrize("strategy", ["fedavgm", "fedadam"])
@on_virtual_time
async def test_server_optimizer_step_is_reproduced_on_every_node(tmp_path: Path, strategy: str) -> None:
    aggregation = Aggregation(strategy)  # type: ignore[arg-type]
    async with running(tmp_path, nodes=3, privacy=SUM, aggregation=aggregation) as cluster:
        await cluster.wait_for_round(4)
        assert not cluster.faults()


@pytest.mark.ci_cases("3-None-updates from 3 sites")
@pytest.mark.parametrize(("nodes", "quorum", "reason"), [(3, None, "updates from 3 sites"), (5, 5, "(quorum 5)")])
@on_virtual_time
async def test_round_waits_for_required_site(tmp_path: Path, nodes: int, quorum: int | None, reason: str) -> None:
    """Each of two sites could derive the other's update. Sums with and without a site would reveal its data."""
    rounds = Rounds(interval_s=0.0, deadline_s=10.0, quorum=quorum)
    async with running(tmp_path, nodes=nodes, privacy=SUM, rounds=rounds) as cluster:
        await cluster.wait_for_round(2)
        cluster.kill("node2")
        await cluster.run(30.0)
        models = len(cluster.lineage)
        await cluster.run(30.0)
        assert len(cluster.lineage) == models
        leader = await cluster.wait_for_leader()
        [wait] = [wait for wait in cluster[leader].status().waiting if wait.who == "aggregator"]
        assert reason in wait.reason
        cluster.start("node2")
        await cluster.wait_for_round(models + 2)
        assert {model.updates for model in cluster.lineage[1:]} == {nodes}


@on_virtual_time
async def test_update_lost_before_masking_is_retrained(tmp_path: Path) -> None:
    async with running(tmp_path, privacy=SUM) as cluster:
        await cluster.wait_for_round(2)
        secagg_jobs = cluster["node3"]._services.secagg_jobs
        mask = secagg_jobs.mask
        vars(secagg_jobs)["mask"] = lambda *_: _lose_update(cluster, "node3")
        await cluster.until(lambda: cluster.find_logs("training it again", "node3"))
        vars(secagg_jobs)["mask"] = mask
        await cluster.run_rounds(2)
        assert cluster.lineage[-1].updates == 5


def _lose_update(cluster: Cluster, name: NodeName) -> Absent:
    """Delete a node's pending update, as a disk fault would."""
    updates = cluster[name]._services.participant_jobs._updates
    for pending in updates.load():
        updates.discard(pending.update_id)
    cluster.allow_file_loss()
    return Absent("it was damaged", damaged=True)


@on_virtual_time
async def test_automatic_rollback_is_committed_with_secure_aggregation(tmp_path, monkeypatch):
    """The toy task never regresses, so the check is patched on all nodes to flag version 4."""
    monkeypatch.setattr(
        "appliance.federation.studies.best_model.BestModelTracker.rollback_reason",
        lambda _, head, *__, **___: "worse" * (head.version == 4),
    )
    async with running(tmp_path, nodes=4, privacy=Privacy("sum")) as cluster:
        await cluster.wait_for_round(6, within_s=30)
        assert [each.because for each in cluster.lineage if each.rolled_back_to is not None] == ["worse"]
        assert len(cluster.invariants.leaders) == 1


@on_virtual_time
async def test_node_without_shares_unmasks_sum_before_signing_model(tmp_path):
    """It was down when the shares were distributed, and is needed for the quorum when the model is proposed."""
    privacy, rounds = Privacy("sum"), Rounds(interval_s=0.0, deadline_s=600.0, grace_s=0.0)
    async with running(tmp_path, nodes=4, privacy=privacy, rounds=rounds) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        late, holder, _ = sorted(cluster.configs.keys() - {leader})
        cluster.kill(late)
        await cluster.run_rounds(1)
        handler = cluster[leader]._dispatcher.handlers.secagg.aggregator
        vars(handler)["advance"] = lambda: None
        await cluster.until(lambda: (masked := cluster[leader]._core.studies.masked_sum) and late not in masked.holders)
        await cluster.run(1)
        masked = cluster[leader]._core.studies.masked_sum
        cluster.start()
        await cluster.run(3)
        cluster.kill(holder)
        del vars(handler)["advance"]
        await cluster.wait_for_round(masked.round, within_s=14)
        assert cluster.lineage[masked.round].roster == masked.roster
