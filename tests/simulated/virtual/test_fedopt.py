"""The server optimizer's state is stored in the global model, so it survives a leader change."""

import itertools
from pathlib import Path

import safetensors.numpy

from appliance.protocol.settings import Aggregation, Models, Training
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time

SECOND_MOMENT_PREFIX = "aggregation.second/"


@on_virtual_time
async def test_new_leader_resumes_from_server_optimizer_state(tmp_path: Path) -> None:
    async with running(
        tmp_path, nodes=3, aggregation=Aggregation("fedadam"), training=Training(learning_rate=0.1), start=False
    ) as cluster:
        cluster.configure(cluster.configs, models=Models(keep=1000))
        cluster.start()
        await cluster.wait_for_round(3)
        former = await cluster.wait_for_leader()
        cluster.kill(former)
        await cluster.run_rounds(2)
        pairs = [pair for pair in itertools.pairwise(cluster.lineage) if pair[0].term < pair[1].term]
        node = next(iter(cluster.up.values()))
        before, after = [safetensors.numpy.load((await node.find_model(model.digest))[1][:]) for model in pairs[-1]]
        names = [name for name in before if name.startswith(SECOND_MOMENT_PREFIX)]
        assert len(names) == len(before) / 3
        assert any((before[name] > 2e-6).any() for name in names), "still near the initial value of 1e-6"
        for name in names:
            # FedAdam: v = 0.99 v + 0.01 d^2. After a reset, v would be far lower wherever recent steps were large.
            assert (after[name] >= 0.99 * before[name] * (1 - 1e-6)).all()
