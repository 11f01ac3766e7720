"""A script's pinned files on real nodes, from ``study prepare --weights`` to ``study delete``."""

import contextlib

import pytest

from appliance.protocol.settings import Data
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.bundles_helpers import OTHERS, edit, workspaces
from tests.end_to_end.process.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(300)]

SCRIPT = """\
import pathlib
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.zeros(2)}):
    pathlib.Path("base/weights").write_text("trained")
    assert (pathlib.Path(__file__).parent / "base/weights").read_text() == "pinned"
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
"""


def test_study_goes_on_once_its_sites_have_the_files_and_leaves_only_its_output(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=False)) as cluster:
        for node in cluster.nodes.values():
            node.reconfigure(data={"table": Data(path=tmp_path)})
        cluster.start()
        cluster.wait_leader()
        source = cluster.work_dir / "source"
        (source / "base").mkdir(parents=True)
        (source / "base/weights").write_text("pinned")
        (source / "train.py").write_text(SCRIPT)

        cluster.run("study", "new", "tuned", source / "train.py", "--weights", source / "base")
        cluster.run("study", "propose", edit(cluster, "tuned"))
        digest = cluster["node0"].api.studies(proposed=True)[0].digest
        cluster.run("study", "prepare", "tuned", "--digest", digest, "--weights", "tuned.files")
        cluster.run("study", "approve", "tuned", "--digest", digest)
        for name in OTHERS:
            until(lambda name=name: not cluster.invoke("study", "approve", "tuned", node=name).returncode, "approval")
        until(lambda: b"--weights DIR" in cluster["node2"].api.get("/v1/status"), "the error", within_s=60)

        state = cluster["node0"].config.state
        [copy] = state.glob("trainer/unpacked-bundles/pinned-*")
        for name in OTHERS:
            cluster.run("study", "prepare", "tuned", "--weights", source / "base", node=name)
        cluster.run("study", "wait", "tuned")
        until(lambda: not copy.exists(), "the copy's removal", within_s=60)
        assert [path.read_text() for path in state.glob("prepared/weights/*/base/*")] == ["pinned"]

        [workspace] = workspaces(cluster, "tuned", "node0")
        assert (workspace / "base/weights").read_text() == "trained"
        output = cluster.run("study", "delete", "tuned", "--yes")
        assert str(workspace) in output
        cluster.run("study", "files", "--remove", workspace, "--yes")
        assert not workspace.exists()
