"""The buffers of a bundled script on real nodes."""

import contextlib
import json

import pytest
import safetensors.numpy

from p2pfl_node import Node, OperatorError
from tests.end_to_end.process.bundle_cluster import BundleCluster

pytestmark = pytest.mark.timeout(600)

SCRIPT = """\
import json, os, random, sys
import numpy as np
import torch
from p2pfl_node import federate

site = int(os.environ["P2PFL_SITE"].rpartition("node")[2][0])
model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
model[0].running_mean.fill_(0.5)
model.register_buffer("drawn", torch.tensor([random.random(), np.random.rand(), torch.rand(1).item()]))
model.register_buffer("pos_weight", torch.tensor(2.5 + site * float(sys.argv[1])))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
built = model.drawn.tolist()

for epoch in federate(model, lambda: {"loss": 1.0}, train_samples=100, val_samples=100, keep=[optimizer], epochs=2):
    model(torch.full((4, 2), float(site))).sum().backward()
    optimizer.step()
    with open(f"{sys.argv[2]}/site{site}.json", "w") as file:
        json.dump({"built": built, "in loop": torch.rand(1).item()}, file)
"""


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start(cluster, name, difference):
    for directory in ("src", "out"):
        (cluster.work_dir / directory).mkdir(exist_ok=True)
    (cluster.work_dir / "src/train.py").write_text(SCRIPT)
    cluster.run("study", "new", name, "src/train.py", "--rounds", 2, "--", difference, cluster.work_dir / "out")
    cluster.run("study", "start", f"{name}.toml")


def test_author_learns_which_buffer_differs(cluster):
    start(cluster, "differing", 0.25)

    result = cluster.invoke("study", "wait", "differing")

    assert result.returncode, result.stdout
    assert 'local=["pos_weight"]' in result.stdout
    assert "differing-buffer" in {problem.kind for problem in cluster.view("differing").problems}


@pytest.mark.release
def test_pretrained_and_unseeded_buffers_reach_the_export_but_no_untrained_model(cluster):
    start(cluster, "equal", 0)
    cluster.wait_state("equal", "finished")
    cluster.run("model", "export", "latest", "--study", "equal", "--out", "model.safetensors")

    exported = safetensors.numpy.load_file(cluster.work_dir / "model.safetensors")
    sites = [json.loads(path.read_text()) for path in cluster.work_dir.glob("out/site*.json")]
    assert [site["built"] for site in sites] == [exported["drawn"].tolist()] * 3
    assert len({site["in loop"] for site in sites}) == 3
    assert exported["pos_weight"] == 2.5
    assert exported["0.running_mean"].tolist() == pytest.approx([1 - 0.5 * 0.9**2] * 2)

    refused = cluster.invoke("model", "export", 0, "--study", "equal", "--out", "first.safetensors")
    assert refused.returncode, refused.stdout
    assert "drawn" in refused.stdout
    with pytest.raises(OperatorError, match="drawn"):
        Node(cluster["node1"].config_path).weights("equal", 0)
