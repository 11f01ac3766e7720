"""A ``federate`` script on real nodes, from whose data a site withdraws rows."""

import contextlib
import json
from collections import Counter

import numpy as np
import pytest

from appliance.protocol.settings import Data
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.private_scripts import recorded
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(400)

SCRIPT = """\
import json, os, pathlib, time
import torch
from p2pfl_node import federate

data = pathlib.Path(os.environ["P2PFL_DATA"])
control = data.with_name(data.name + "-control")
names = sorted(path.name for path in data.glob("*.json"))
if not os.path.exists("names.pt"):
    torch.save(names, "names.pt")
torch.load("names.pt", weights_only=True)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
kept = {"epochs": 0}

for epoch in federate(
    model, lambda: {"loss": 1.0}, train_samples=len(names), val_samples=20, keep=[optimizer, kept], epochs=5
):
    (control / f"began-{epoch}").touch()
    while (control / f"hold-{epoch}").exists():
        time.sleep(0.05)
    if epoch == 3:
        rows = [(data / name).read_text() for name in names]

    model(torch.ones(1)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    kept["epochs"] += 1
    torch.save(torch.rand(1), data / "cache.pt")
    with open(control / "epochs", "a") as log:
        print(json.dumps([epoch, kept["epochs"], len(names), os.getpid()]), file=log)
"""


def read_epochs(control):
    """Return the columns: the epoch, the kept count, the number of rows, and the process."""
    rows = [json.loads(line) for line in (control / "epochs").read_text().splitlines()]
    return [list(column) for column in zip(*rows, strict=True)]


@pytest.mark.release
def test_script_is_restarted_with_its_state_and_loses_no_round(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        for node in cluster.nodes.values():
            data = tmp_path / node.name
            data.mkdir()
            (tmp_path / f"{node.name}-control").mkdir()
            for row in range(30):
                (data / f"{row}.json").write_text("1")
            node.reconfigure(data={"rows": Data(path=data)})
        control = tmp_path / "node1-control"
        (control / "hold-1").touch()
        (control / "hold-3").touch()

        cluster.start()
        cluster.wait_leader()
        cluster.run("study", "new", "rows", "train.py", "--rounds", 5)
        cluster.run("study", "start", "rows.toml")

        # In epoch 3, the script reads its files again, and fails on the removed one.
        for epoch in (1, 3):
            until((control / f"began-{epoch}").exists, f"epoch {epoch} begins", within_s=200)
            if epoch == 3:
                until(lambda: "names.pt" in str(cluster.view("rows", "node1").notes), "the cache is named")
            (tmp_path / "node1" / f"{epoch}.json").unlink()
            (control / f"hold-{epoch}").unlink()
        cluster.wait_state("rows", "finished")

        epochs, kept, rows, _ = read_epochs(control)
        assert (epochs, kept, rows) == ([0, 1, 2, 3, 4], [1, 2, 3, 4, 5], [30, 30, 29, 28, 28])
        *_, processes = read_epochs(tmp_path / "node2-control")
        assert len(set(processes[-5:])) == 1

        site = cluster["node1"]
        assert {model.updates for model in site.lineage("rows")[1:]} == {3}
        assert site.status().faults == []
        view = cluster.view("rows")
        assert {name: data.rounds for name, data in view.data.sites.items()} == {"node1": (3, 4)}
        assert "optimistic" in str(view.notes)
        assert "cache" in str(view.shared_notes)


@pytest.mark.release
def test_private_script_is_charged_for_no_further_step(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        records = tmp_path / "records"
        for node in cluster.nodes.values():
            (records / node.name).mkdir(parents=True)
            (records / node.name / "plan.json").write_text("[8]" if node.name == "node1" else "[]")
            paths = {key: tmp_path / f"{node.name}-{key}.npz" for key in ("path", "held_out")}
            for path in paths.values():
                np.savez(path, x=np.ones(recorded.ROWS, np.float32))
            node.reconfigure(data={"rows": Data(privacy_unit="index", **paths)})

        cluster.start()
        cluster.wait_leader()
        options = ("--epsilon", 3, "--batch-size", recorded.BATCH_SIZE, "--rounds", 4)
        cluster.run("study", "new", "private", recorded.__file__, *options, "--", records)
        cluster.run("study", "start", "private.toml")

        waiting = records / "node1" / "waiting"
        until(waiting.exists, "the script is in its second round", within_s=200)
        process, _ = json.loads(waiting.read_text())
        np.savez(tmp_path / "node1-path.npz", x=np.ones(recorded.ROWS - 1, np.float32))
        waiting.unlink()
        until(lambda: "data changed" in str(cluster.view("private", "node1").notes), "the restart", within_s=200)
        assert process not in cluster.processes("recorded.py")
        cluster.wait_state("private", "finished")

        # The budget covers exactly four rounds, so a further charge would cost this site the last one.
        steps = [json.loads(line) for line in (records / "node1" / "steps").read_text().splitlines()]
        steps_by_epoch = Counter(step["epoch"] for step in steps)
        assert sorted(steps_by_epoch) == [0, 1, 2, 3]
        assert len(set(steps_by_epoch.values())) == 1
        assert cluster.view("private").epsilon <= 3
