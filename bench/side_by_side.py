"""Measures studies that share three real nodes on the loopback interface.

    python -m bench.side_by_side

``count`` is a count of rows, alone and while a script's epoch runs at each site. ``scripts`` is the time of two
``federate`` scripts with short rounds, one after the other and together. Prints JSON, by case.
"""

import argparse
import contextlib
import json
import re
import tempfile
import time
from pathlib import Path

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

SITES = 3
ROWS = 1000
ROUNDS = 40
SHORT_EPOCH_S = 0.5
SLOW_EPOCH_S = 100.0
TIMEOUT_S = 900
SCRIPT = """\
import sys, time
from pathlib import Path
import torch
from p2pfl_node import federate

marker = Path(sys.argv[1])
rows = torch.randn(64, 3)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.Adam(model.parameters(), 0.01)

def loss():
    return (model(rows) - rows[:, :1]).square().mean()

for epoch in federate(model, lambda: {"loss": loss()}, train_samples=64, val_samples=64, keep=[optimizer]):
    marker.touch()
    time.sleep(float(sys.argv[2]))
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()
"""


def _draft_script(cluster: BundleCluster, name: str, epoch_s: float) -> Path:
    """Return the file of a new study. Its script creates the file ``NAME/began`` in its first epoch."""
    script = cluster.work_dir / name / "train.py"
    script.parent.mkdir()
    script.write_text(SCRIPT)
    marker = cluster.work_dir / name / "began"
    cluster.run("study", "new", name, script, "--rounds", ROUNDS, "--all-sites", "--", marker, epoch_s)

    file = cluster.work_dir / f"{name}.toml"
    file.write_text(re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", file.read_text()))
    return file


def _time_scripts(cluster: BundleCluster, *names: str) -> float:
    files = [_draft_script(cluster, name, SHORT_EPOCH_S) for name in names]
    began_at = time.monotonic()
    for file in files:
        cluster.run("study", "start", file)
    for name in names:
        cluster.wait_state(name, "finished", within_s=TIMEOUT_S)
    return time.monotonic() - began_at


def _time_count(cluster: BundleCluster, name: str) -> float:
    options = {"numbers": ["age"], "analyses": [{"method": "count"}]}
    task = {"name": "statistics", "kind": "analysis", "data": "table", "options": options}
    began_at = time.monotonic()
    Node(cluster["node0"].config_path).start({"name": name, "task": task, "privacy": {"exchange": "sum"}})
    cluster.wait_state(name, "finished", within_s=TIMEOUT_S)
    return time.monotonic() - began_at


def _compare(alone_s: float, beside_s: float) -> dict[str, float]:
    return {"alone_s": round(alone_s, 1), "beside_s": round(beside_s, 1), "ratio": round(beside_s / alone_s, 2)}


def measure(cluster: BundleCluster) -> dict[str, dict[str, float]]:
    """Return both times of each case, and their ratio."""
    count_alone_s = _time_count(cluster, "count-alone")
    in_sequence_s = _time_scripts(cluster, "a-alone") + _time_scripts(cluster, "b-alone")
    together_s = _time_scripts(cluster, "a", "b")

    cluster.run("study", "start", _draft_script(cluster, "slow", SLOW_EPOCH_S))
    until((cluster.work_dir / "slow" / "began").exists, "the slow epoch", within_s=TIMEOUT_S)
    count_beside_s = _time_count(cluster, "count-beside")
    return {"count": _compare(count_alone_s, count_beside_s), "scripts": _compare(in_sequence_s, together_s)}


def main() -> None:
    """Run the command line."""
    raw = argparse.RawDescriptionHelpFormatter
    argparse.ArgumentParser("python -m bench.side_by_side", description=__doc__, formatter_class=raw).parse_args()
    with tempfile.TemporaryDirectory() as directory:
        table = Path(directory, "table.csv")
        table.write_text("age\n" + "".join(f"{row % 90}\n" for row in range(ROWS)))
        with contextlib.closing(BundleCluster(Path(directory), SITES, accept_code=True)) as cluster:
            for node in cluster.nodes.values():
                node.reconfigure(data={"table": Data("table", table)})
            cluster.start()
            cluster.wait_leader()
            print(json.dumps(measure(cluster), indent=2))


if __name__ == "__main__":
    main()
