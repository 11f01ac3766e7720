"""What an operator reads: one line a round and node while all is well, and a warning for what needs somebody."""

import logging
from pathlib import Path
from random import Random

import pytest

from appliance.common.errors import StateError
from appliance.common.ids import Digest, NodeName
from appliance.common.settings import Consensus, Rounds
from appliance.rounds.participant_state import ParticipantPhase
from appliance.storage.models import PendingUpdate, UpdateStore
from tests.virtual.cluster import Cluster, running
from tests.virtual.loop import on_virtual_time
from tests.virtual.node_process import Line, present_life
from tests.virtual.threads import FixedKeyPool

ROUNDS = 50


def _said(cluster: Cluster, level: int = logging.INFO) -> list[Line]:
    return [line for line in cluster.log if line.level >= level]


@on_virtual_time
async def test_a_healthy_cluster_logs_one_line_a_round_and_node(tmp_path: Path) -> None:
    """Planned handovers, a restart and a stop are nothing to worry about, and cost a line each."""
    rounds, consensus = Rounds(interval_s=6, deadline_s=600), Consensus(period_s=150)
    async with running(tmp_path, nodes=3, rounds=rounds, consensus=consensus) as cluster:
        await cluster.reaches(10)
        first = await cluster.led()
        assert cluster[first].resign() is None
        await cluster.advances(5)
        second = await cluster.led()
        restarted, stopped = sorted(cluster.configs.keys() - {second})
        await cluster.stop(restarted)
        cluster.start(restarted)
        await cluster.advances(5)
        await cluster.stop(stopped)
        await cluster.advances(5)
        cluster.start(stopped)
        await cluster.reaches(ROUNDS, within_s=400)
        third = await cluster.led()
    assert not _said(cluster, logging.WARNING)
    own = [line.text for line in _said(cluster) if line.node == second]
    begins = [text for text in own if "study toy" in text]
    own = [text for text in own if text not in begins]
    assert len(begins) == 4, "its start, two approvals, and what the trainer reads for it"
    assert [text for text in own if not text.startswith("round ")] == [
        f"{first} leads term 1",
        "the cluster uses protocol 2",
        f"{second} leads term 2, after {first}",
        f"{restarted} ends: stopped by its operator",
        f"{stopped} ends: stopped by its operator",
        f"{second}'s period is over: {third} leads term 3",
    ]
    assert len(own) == ROUNDS + 1 + 6
    assert len(_said(cluster)) <= (ROUNDS + 16) * len(cluster.configs)


@on_virtual_time
async def test_what_needs_somebody_is_a_warning_that_says_what_to_do(tmp_path: Path) -> None:
    """Once, when it has lasted for longer than a restart; and its end is told too."""
    async with running(tmp_path, nodes=3, rounds=Rounds(interval_s=2, deadline_s=600)) as cluster:
        await cluster.reaches(2)
        killed = next(name for name in cluster.configs if name != cluster.leader)
        cluster.kill(killed)
        await cluster.run(5)
        cluster.start(killed)
        await cluster.run(30)
        await cluster.stop(killed)
        cluster.start(killed)
        await cluster.run(30)
        assert not _said(cluster, logging.WARNING), "a quick restart wakes nobody"
        cluster.kill(killed)
        await cluster.run(60)
        cluster.start(killed)
        await cluster.advances(2)
    for name in cluster.configs.keys() - {killed}:
        [warning] = [line.text for line in _said(cluster, logging.WARNING) if line.node == name]
        assert warning.startswith(f"{killed} is down. ")
        assert f" Start {killed}. " in warning
        assert cluster.said(f"This is over: {killed} is down.", name)


@on_virtual_time
async def test_a_fault_that_lasts_is_not_said_to_be_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A training that was stopped doesn't show that its update could be kept."""

    def refuse(store: UpdateStore, update: PendingUpdate, weights: Digest) -> None:
        if present_life.get() is cluster.lives["node0"]:
            raise StateError("the disk is broken")
        keep(store, update, weights)

    def training_s(_: Random, name: NodeName) -> float:
        return 4.0 if name == "node0" else 0.3

    keep = UpdateStore.save
    monkeypatch.setattr(UpdateStore, "save", refuse)
    rounds = Rounds(interval_s=2, deadline_s=600)
    async with running(tmp_path, nodes=3, rounds=rounds, training_s=training_s) as cluster:
        await cluster.until(lambda: len(cluster.said("training for round", "node0")) == 2)
        cluster.change_trainer("node0", hours=("00:00-00:01",))
        cluster["node0"].reload()
        await cluster.until(lambda: cluster["node0"]._core.participant.phase is ParticipantPhase.OUTSIDE_HOURS)
        assert cluster.faults() == {"node0": ["training: the disk is broken"]}
        assert not cluster.said("works again", "node0")


@on_virtual_time
async def test_a_node_without_keys_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path, nodes=1) as cluster:
        await cluster.reaches(1)
        monkeypatch.setattr(FixedKeyPool, "fault", "the process that makes keys does not run")
        assert cluster.faults() == {"node0": ["keys: the process that makes keys does not run"]}
