"""Forty sites, as full nodes on virtual time, because forty processes would need more cores
(docs/reference/results.md).
"""

from pathlib import Path

import msgspec
import pytest

from appliance.protocol.settings import Privacy, Rounds
from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.loop import on_virtual_time

SITES = 40


@pytest.mark.release
@on_virtual_time
async def test_forty_sites_train_with_secure_aggregation(tmp_path: Path) -> None:
    task = msgspec.structs.replace(TOY, options={"more": 10_000})  # so that none is too small beside the others
    rounds = Rounds(interval_s=0.0, deadline_s=60.0)
    async with running(tmp_path, nodes=SITES, task=task, rounds=rounds, privacy=Privacy("sum")) as cluster:
        await cluster.wait_for_round(2)
        assert [model.updates for model in cluster.lineage[1:3]] == [SITES, SITES]
        assert all(model.duration_s < 5 for model in cluster.lineage[:3])
        assert cluster.lineage[-1].term == 1
        assert not cluster.faults()
