"""A site whose data disagrees with the totals warns its own operator, and no other site is warned."""

from pathlib import Path
from typing import Literal

import pytest

from appliance.protocol.operator_requests import SetStudyState
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.data_checks_helpers import plan, warnings
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_wrong_unit_is_reported_until_study_is_deleted(
    tmp_path: Path, exchange: Literal["sum", "sealed"]
) -> None:
    async with running(tmp_path, **plan(tmp_path, exchange, 1, {}, {}, {}, {"unit": 1000})) as cluster:
        await cluster.wait_for_round(3)
        await cluster.until(lambda: warnings(cluster))
        before = warnings(cluster)
        assert [*before] == ["node3"]
        assert "debt" in before["node3"]
        assert "income" not in before["node3"]
        await cluster.stop("node3")
        cluster.start("node3")
        await cluster.until(lambda: warnings(cluster) == before)
        await submit_request(cluster, "node0", SetStudyState(study=cluster.lineage[0].study, to="delete"))
        await cluster.until(lambda: not warnings(cluster))


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_swapped_labels_are_reported(tmp_path: Path, exchange: Literal["sum", "sealed"]) -> None:
    sites = {"rows": 400}, {"rows": 400}, {"rows": 150, "is_swapped": True}
    async with running(tmp_path, **plan(tmp_path, exchange, 8, *sites)) as cluster:
        await cluster.until(lambda: warnings(cluster))
        assert [*warnings(cluster)] == ["node2"]
        assert "swapped" in warnings(cluster)["node2"]


@on_virtual_time
async def test_tables_too_small_for_statistics_train_with_warning(tmp_path: Path) -> None:
    async with running(tmp_path, **plan(tmp_path, "sum", 1, *[{"rows": 9}] * 3)) as cluster:
        await cluster.wait_for_round(2)
        await cluster.until(lambda: len(warnings(cluster)) == 3)
        assert cluster.lineage[2].digest != cluster.lineage[1].digest
