"""Log volume: one line per round and node in a healthy cluster, and a warning when an operator must act."""

import logging
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from appliance.common.errors import StateError
from appliance.common.ids import Digest, NodeName
from appliance.federation.storage.updates import PendingUpdate, UpdateStore
from appliance.protocol.settings import Rounds
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.simulated.virtual.cluster import SLOW_HEARTBEATS, Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.node_process import LogLine, current_process
from tests.simulated.virtual.threads import FixedKeyPool

ROUNDS = 24


def _log_lines(cluster: Cluster, level: int = logging.INFO) -> list[LogLine]:
    return [line for line in cluster.log if line.level >= level]


@pytest.mark.release
@on_virtual_time
async def test_healthy_cluster_logs_one_line_per_round_and_node(tmp_path: Path) -> None:
    """Planned leadership transfers, a restart and a stop each log one line, and no warning."""
    rounds, consensus = Rounds(interval_s=6, deadline_s=600, grace_s=4), replace(SLOW_HEARTBEATS, period_s=90)
    async with running(tmp_path, nodes=3, rounds=rounds, consensus=consensus) as cluster:
        await cluster.wait_for_round(3)
        first = await cluster.wait_for_leader()
        assert cluster[first].resign() is None
        await cluster.run_rounds(2)
        second = await cluster.wait_for_leader()
        restarted, stopped = sorted(cluster.configs.keys() - {second})
        await cluster.stop(restarted)
        cluster.start(restarted)
        await cluster.run_rounds(5)
        await cluster.stop(stopped)
        await cluster.run_rounds(5)
        cluster.start(stopped)
        await cluster.wait_for_round(ROUNDS, within_s=400)
        third = await cluster.wait_for_leader()
    assert not _log_lines(cluster, logging.WARNING)
    own = [line.text for line in _log_lines(cluster) if line.node == second]
    study_lines = [text for text in own if "study toy" in text and not text.startswith("study toy, ")]
    own = [text for text in own if text not in study_lines]
    assert len(study_lines) == 4, "expected the study's start, two approvals and the trainer's data loading"
    assert [text for text in own if not text.startswith("study toy, ")] == [
        f"{first} leads term 1",
        f"the cluster uses protocol {PROTOCOL_VERSION}",
        f"{second} leads term 2, after {first}",
        f"{restarted} is shutting down: stopped by its operator",
        f"{stopped} is shutting down: stopped by its operator",
        f"{second}'s period ended: {third} leads term 3",
    ]
    assert len(own) == ROUNDS + 1 + 6
    assert len(_log_lines(cluster)) <= (ROUNDS + 16) * len(cluster.configs)


@pytest.mark.release
@on_virtual_time
async def test_lasting_outage_logs_one_warning_with_remedy(tmp_path: Path) -> None:
    """The warning appears once the outage outlasts a restart. The resolution is logged too."""
    async with running(tmp_path, nodes=3, rounds=Rounds(interval_s=10, deadline_s=600)) as cluster:
        await cluster.wait_for_round(2)
        killed = next(name for name in cluster.configs if name != cluster.leader)
        cluster.kill(killed)
        await cluster.run(5)
        cluster.start(killed)
        await cluster.run(30)
        await cluster.stop(killed)
        cluster.start(killed)
        await cluster.run(30)
        assert not _log_lines(cluster, logging.WARNING), "a quick restart caused a warning"
        cluster.kill(killed)
        await cluster.run(60)
        cluster.start(killed)
        await cluster.run_rounds(2)
    for name in cluster.configs.keys() - {killed}:
        [warning] = [line.text for line in _log_lines(cluster, logging.WARNING) if line.node == name]
        assert warning.startswith(f"{killed} is down. ")
        assert f" Start {killed}. " in warning
        assert cluster.find_logs(f"Resolved: {killed} is down.", name)


@on_virtual_time
async def test_persistent_fault_is_not_logged_as_recovered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An interrupted training run does not show that updates can be saved again."""

    def failing_save(store: UpdateStore, update: PendingUpdate, weights: Digest) -> None:
        if current_process.get() is cluster.processes["node0"]:
            raise StateError("the disk is broken")
        save(store, update, weights)

    def training_s(_: Random, name: NodeName) -> float:
        return 4.0 if name == "node0" else 0.3

    save = UpdateStore.save
    monkeypatch.setattr(UpdateStore, "save", failing_save)
    rounds = Rounds(interval_s=2, deadline_s=600)
    async with running(tmp_path, nodes=3, rounds=rounds, training_s=training_s) as cluster:
        await cluster.until(lambda: len(cluster.find_logs("training for round", "node0")) >= 2)
        cluster.configure_trainer("node0", hours=("00:00-00:01",))
        cluster["node0"].reload()
        await cluster.until(lambda: cluster["node0"]._core.scheduler.outside_hours)
        assert cluster.faults() == {"node0": ["training: the disk is broken"]}
        assert not cluster.find_logs("training: recovered", "node0")


@on_virtual_time
async def test_key_pool_fault_is_reported_in_status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.wait_for_round(1)
        monkeypatch.setattr(FixedKeyPool, "fault", "the key generation process is not running")
        assert cluster.faults() == {"node0": ["keys: the key generation process is not running"]}
