"""What ``test_data_checks.py`` shares with other tests."""

from pathlib import Path
from typing import Any, Literal

import numpy as np

from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from tests.simulated.virtual.cluster import Cluster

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
