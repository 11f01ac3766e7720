"""Lost or corrupt files that a round needs are recreated, or the operator is told what to do."""

from pathlib import Path

import pytest

from appliance.protocol.operator_requests import RollBack
from appliance.protocol.settings import Privacy
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request


@pytest.mark.ci_cases("deleted")
@pytest.mark.parametrize(
    "damage", [b"", b"p2pfl-node kept update 1\nrubbish", None], ids=["empty", "garbage", "deleted"]
)
@on_virtual_time
async def test_lost_or_corrupt_pending_update_is_retrained(tmp_path: Path, damage: bytes | None) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        name = next(name for name in cluster.configs if name != cluster.leader)
        cluster.observer.training_s = lambda _, site: 0.2 if site == name else 3.0
        await cluster.run_rounds(1)
        await cluster.until(lambda: cluster[name]._core.participant.updates.by_study)
        round_ = cluster.lineage[-1].round + 1
        pending = cluster.processes[name].config.state / "update" / "update"
        cluster.allow_file_loss()
        if damage is None:
            pending.unlink()
        else:
            pending.write_bytes(damage)
        await cluster.wait_for_round(round_, within_s=30)
        assert cluster.lineage[round_].updates == len(cluster.configs)
        assert cluster.find_logs(f"repeating training for round {round_}", name)
        assert cluster.find_logs("the pending update is lost", name)


@pytest.mark.ci_cases("summed-weights")
@pytest.mark.parametrize("part", ["header", "weights"])
@pytest.mark.parametrize("moment", ["trained", "summed"])
@on_virtual_time
async def test_base_model_that_is_damaged_on_the_leader_costs_seconds(tmp_path: Path, moment: str, part: str) -> None:
    async with running(tmp_path, nodes=4, privacy=Privacy("sum")) as cluster:
        await cluster.wait_for_round(1)
        leader = cluster[await cluster.wait_for_leader()]
        core = leader._core
        cluster.network.delay_s = (0.1, 0.11)  # so that each step of the round can be observed
        if moment == "trained":
            await cluster.until(lambda: core.participant.updates.by_study)
        else:
            await cluster.until(lambda: core.studies.masked_sum)

        round_ = core.studies.next_round
        path = leader._services.models.path(cluster.lineage[-1].digest)
        content = bytearray(path.read_bytes())
        content[8 if part == "header" else -1] ^= 0xFF
        cluster.allow_file_loss()
        path.write_bytes(content)

        await cluster.wait_for_round(round_, within_s=20)
        assert cluster.lineage[round_].updates == 4
        assert cluster.find_logs("did not match its digest", core.node)
        assert not cluster.find_logs("repeating training")


@pytest.mark.release
@on_virtual_time
async def test_rollback_recovers_from_loss_of_latest_model_on_all_nodes(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(4)
        head = cluster.lineage[-1]
        for name in cluster.configs:
            cluster.kill(name)
        cluster.allow_file_loss()
        for state in cluster.state_dirs.values():
            (state / "models" / f"{head.digest.removeprefix('sha256:')}.safetensors").unlink(missing_ok=True)
        cluster.start()
        leader = await cluster.wait_for_leader()
        await cluster.run(30)
        waiting = cluster[leader].status().waiting
        assert any("p2pfl-node model rollback" in wait.reason for wait in waiting), waiting
        await submit_request(cluster, leader, RollBack(head.version - 1))
        await cluster.run_rounds(3)
        assert cluster.lineage[head.version + 1].rolled_back_to == head.version - 1
