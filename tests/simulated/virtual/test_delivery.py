"""Update delivery: both delivery modes, compression, key suites and relay failure."""

from pathlib import Path
from typing import Literal

import pytest

from appliance.federation.storage.updates import Residual, ResidualStore
from appliance.protocol.model_metadata import Encoding
from appliance.protocol.settings import Delivery, Envelopes, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time


@pytest.mark.release
@pytest.mark.parametrize(("mode", "encoding"), [("direct", "int8"), ("broadcast", "float16")])
@on_virtual_time
async def test_all_updates_arrive_in_each_delivery_mode_and_encoding(
    tmp_path: Path, mode: Literal["direct", "broadcast"], encoding: Encoding
) -> None:
    """No round waits for its deadline."""
    delivery = Delivery(mode=mode, window_s=0.2, compression=encoding)
    rounds = Rounds(interval_s=0, deadline_s=30)
    async with running(tmp_path, nodes=4, rounds=rounds, delivery=delivery) as cluster:
        await cluster.wait_for_round(6)
        complete = [model for model in cluster.lineage[1:] if model.updates == model.members == 4]
        assert len(complete) >= 5
        assert all(model.duration_s < 30 for model in complete)
        assert {inputs.encoding for inputs in cluster.observer.aggregated.values()} == {encoding}
        assert not cluster.find_logs("reject")
        for name, config in cluster.configs.items():
            residual = ResidualStore(config.state / "update").get(cluster.lineage[0].study)
            assert isinstance(residual, Residual), f"{name} contributed, but stored no residual"


@on_virtual_time
async def test_ml_kem_cluster_trains_and_node_with_other_suite_reports_mismatch(tmp_path: Path) -> None:
    envelopes = Envelopes(seal="rsa+mlkem768", rsa_bits=2048)
    async with running(tmp_path, nodes=4, envelopes=envelopes, rounds=Rounds(interval_s=0, deadline_s=5)) as cluster:
        await cluster.wait_for_round(2)
        assert cluster.lineage[-1].updates == 4
        leader = await cluster.wait_for_leader()
        mismatched = next(name for name in cluster.configs if name != leader)
        await cluster.until(lambda: cluster[mismatched]._core.participant.updates.by_study)
        cluster.kill(mismatched)
        cluster.configure([mismatched], envelopes=Envelopes(rsa_bits=2048))
        cluster.start(mismatched)
        await cluster.until(lambda: "suite rsa" in str(cluster.faults().get(mismatched)))
        others = cluster.configs.keys() - {mismatched}
        await cluster.run_rounds(2, *others)


@on_virtual_time
async def test_relay_crash_loses_no_update(tmp_path: Path) -> None:
    """The envelopes that are lost with the relay are resent, and the round closes before its deadline."""
    delivery = Delivery(window_s=1.0)
    async with running(tmp_path, nodes=4, rounds=Rounds(interval_s=0, deadline_s=60), delivery=delivery) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        victim = next(name for name in cluster.configs if name != leader)
        waits = "waiting for the leader's receipt"
        await cluster.until(lambda: any(waits in str(node.status().waiting) for node in cluster.up.values()))
        cluster.kill(victim)
        committed = len(cluster.lineage)
        await cluster.run_rounds(3)
        assert all(model.updates >= 3 for model in cluster.lineage[committed:]), "an update of a live node was lost"
        assert all(model.duration_s < 30 for model in cluster.lineage[committed:]), (
            "a round had to wait for its deadline"
        )
