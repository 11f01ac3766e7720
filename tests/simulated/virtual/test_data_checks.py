"""A site whose data disagrees with the totals warns its own operator, and no other site is warned."""

from pathlib import Path
from typing import Any, Literal

import numpy as np
import pytest

from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request

OPTIONS = {"label": "repaid", "classes": ["no", "yes"], "numbers": ["income", "debt"], "hidden": [], "held_out": 0.5}


def write_table(path: Path, seed: int, *, rows: int = 200, unit: float = 1, is_swapped: bool = False) -> Data:
    rng = np.random.default_rng(seed)
    labels = np.arange(rows) % 2
    lines = (
        f"{rng.normal(30 + 40 * label, 4):.1f},{rng.exponential(20) * unit:.1f},{['no', 'yes'][label ^ is_swapped]}\n"
        for label in labels.tolist()
    )
    path.write_text("income,debt,repaid\n" + "".join(lines))
    return Data(source="table", path=path)


def plan(folder: Path, exchange: Literal["sum", "sealed"], last: int, *sites: dict[str, Any]) -> dict[str, Any]:
    return {
        "nodes": len(sites),
        "data_per_node": tuple(write_table(folder / f"{seed}.csv", seed, **site) for seed, site in enumerate(sites)),
        "task": TaskSettings(name="tabular", data="table", options=OPTIONS),
        "training": Training(learning_rate=0.3),
        "rounds": Rounds(last=last, interval_s=0.0, quorum=len(sites)),
        "privacy": Privacy(exchange=exchange),
    }


def warnings(cluster: Cluster) -> dict[str, str]:
    return {node: text for node, faults in cluster.faults().items() for text in faults if text.startswith("data: ")}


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
