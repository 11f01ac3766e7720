"""Manual and automatic rollback to an earlier model."""

import re
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.operator_requests import RollBack
from appliance.protocol.settings import Models, Rounds, Training
from tests.legacy_entries import split_into_parts
from tests.simulated.virtual.cluster import WIDE_TOY, Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request
from tests.simulated.virtual.trainer import VirtualTrainer


@on_virtual_time
async def test_operator_rolls_back_to_earlier_model(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, start=False) as cluster:
        cluster.configure(cluster.configs, models=Models(keep=1000))
        cluster.start()
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        follower = next(name for name in cluster.configs if name != leader)
        for name in (leader, follower):
            with pytest.raises(OperatorError, match=r"version 1000000 .*not in .*lineage"):
                await submit_request(cluster, name, RollBack(1_000_000))
        await submit_request(cluster, follower, RollBack(1))
        await cluster.until(lambda: any(model.rolled_back_to == 1 for model in cluster.lineage))
        await cluster.run_rounds(2)
        [rollback] = [model for model in cluster.lineage if model.rolled_back_to is not None]
        after = cluster.lineage[rollback.version + 1]
        assert rollback.digest == cluster.lineage[1].digest
        assert (after.base, after.updates) == (rollback.digest, 3)
        assert all(cluster.has_model(name, rollback) for name in cluster.configs)
        assert cluster.find_logs(
            f"study toy: version {rollback.version} is a rollback to version 1: an operator asked for it",
            follower,
        )

        # The rollback survives a restart, and the node can export its model.
        await cluster.stop(follower)
        cluster.start(follower)
        await cluster.wait_for_round(rollback.version, follower)
        digest, content = await cluster[follower].find_model(str(rollback.version))
        content = content[:]
        assert digest == rollback.digest == compute_digest(content)


@on_virtual_time
async def test_log_continues_after_incomplete_multipart_entry_of_version_0_1(tmp_path: Path) -> None:
    """Version 0.1 split long entries into parts. Here the leader crashes after the first part."""
    async with running(tmp_path, nodes=3, compact_after=6) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        consensus = cluster[leader]._services.consensus
        first, second, *_ = split_into_parts(cluster.lineage[-1], 150)
        consensus._raft._validate = lambda _: None  # version 0.1 had no validator
        assert await consensus.propose(msgspec.msgpack.encode(first)) is not None
        cluster.kill(leader)
        cluster.start(leader)
        await cluster.run_rounds(2)
        successor = cluster[await cluster.wait_for_leader()]._services.consensus
        successor._raft._validate = lambda _: None
        assert await successor.propose(msgspec.msgpack.encode(second)) is not None
        await cluster.run_rounds(2)
        assert not cluster.faults()


def set_learning_rate(cluster: Cluster, rate: float) -> None:
    """Override the learning rate of all trainers, which a running study can't do."""
    for node in cluster.up.values():
        site = node._services.trainer
        assert isinstance(site, VirtualTrainer)
        assert site._present is not None
        trainer = site._present[1].trainer
        trainer.settings = msgspec.structs.replace(trainer.settings, learning_rate=rate)


@on_virtual_time
async def test_model_ruined_by_bad_learning_rate_is_rolled_back_automatically(tmp_path: Path) -> None:
    """In the paper, average accuracy fell to 71 % at a learning rate of 1e-2, and training continued from there."""
    good, absurd = 0.02, -1.0  # with a large positive rate, this task can stay accurate by chance
    rounds, training = Rounds(interval_s=3.5), Training(learning_rate=good)  # so the rate changes between rounds
    async with running(tmp_path, nodes=3, seed=6, task=WIDE_TOY, training=training, rounds=rounds) as cluster:
        await cluster.until(lambda: _accuracy(cluster) > 0.85)
        set_learning_rate(cluster, absurd)
        await cluster.until(lambda: cluster.lineage[-1].rolled_back_to is not None)
        set_learning_rate(cluster, good)
        entry = cluster.lineage[-1]
        assert entry.rolled_back_to is not None
        best = cluster.lineage[entry.rolled_back_to]
        assert entry.judged is not None
        assert entry.judged.accuracy < 0.8
        assert (entry.digest, entry.updates) == (best.digest, 0)
        assert re.match(r"accuracy went from 0\.\d+ \(version \d+\) to ", entry.because)
        assert cluster.find_logs(f"version {entry.version} is a rollback to version {best.version}: accuracy went")
        await cluster.run_rounds(2)
        assert cluster.lineage[entry.version + 1].base == best.digest
        assert _accuracy(cluster) > 0.8
        # Discarded models do not accumulate on disk.
        committed = {model.digest for model in cluster.lineage}
        assert all(len(node._core.stored - committed) <= 1 for node in cluster.up.values()), (
            "only the current round's model may be uncommitted"
        )


def _accuracy(cluster: Cluster) -> float:
    """Return the accuracy of the latest evaluated model."""
    accuracies = [model.judged.accuracy for model in cluster.lineage if model.judged is not None]
    return accuracies[-1] if accuracies else 0.0
