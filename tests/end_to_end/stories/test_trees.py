"""Five real nodes train trees with monotone constraints, lose their leader, and export the model as the guide says."""

import json
import re
import subprocess
import sys
from pathlib import Path

import lightgbm
import numpy as np
import pandas as pd
import pytest

from appliance.demo.cluster import LocalCluster
from appliance.demo.cluster_checks import agreed_leader, wait_until
from appliance.sdk.client import NodeApi
from p2pfl_node import Node, read_features
from tests.end_to_end.stories.trees_helpers import ROOT, run
from tests.ports import free_ports


@pytest.mark.release
@pytest.mark.timeout(400)
def test_trees_survive_failover_and_predict_without_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    subprocess.run([sys.executable, ROOT / "examples/bank_tables.py"], check=True)
    run(f"init banks --nodes 5 --data table:bank0.csv --base-port {free_ports(50)}")
    files = sorted(tmp_path.glob("banks/node*/node.toml"))
    monkeypatch.setenv("P2PFL_CONFIG", str(files[0]))
    run("study new loans --label repaid --model trees --yes")
    guide = (ROOT / "docs/guides/boosted-trees.md").read_text()
    all_blocks = re.findall(r"^```(\w+)\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    blocks = dict(reversed(all_blocks))  # the first block of each language
    study = Path("loans.toml").read_text().replace("last = 100", "last = 20")
    Path("loans.toml").write_text(f"{study}\n{blocks['toml']}")
    with LocalCluster.running(files) as cluster:
        wait_until(lambda: agreed_leader(cluster), "a leader")
        run("study start loans.toml")
        wait_until(lambda: len(cluster.nodes[0].lineage("loans")) > 6, "the first trees", 120)
        leader = wait_until(lambda: agreed_leader(cluster), "a leader")
        leader.kill()
        survivors = [node for node in cluster.nodes if node is not leader]
        monkeypatch.setenv("P2PFL_CONFIG", str(files[cluster.nodes.index(survivors[0])]))
        run("study wait loans")
        api = NodeApi(survivors[0].config.state)
        last = api.lineage("loans")[-1]
        assert last.updates == 4
        wait_until(lambda: all(node.lineage("loans")[-1].digest == last.digest for node in survivors), "equal models")
        importance = dict(json.loads(api.get("/v1/importance?study=loans"))["features"])
        assert importance.keys() == {"income", "debt", "job"}
        assert sum(importance.values()) == pytest.approx(1)
        wait_until(lambda: "local only" in survivors[0].status().quality.here, "the local model", 120)
        run("evidence loans")
        run("model diff best latest")
        run("model predict best bank1.csv --common --out scored.csv")
        frame = pd.read_csv("bank1.csv").sample(200, replace=True, random_state=0)
        predictions = Node().predict("loans", frame, common=True)
        assert predictions.attrs["personalized"] is False
        assert "version" in predictions.attrs["summary"]
        run(blocks["sh"].removeprefix("p2pfl-node"))
    subprocess.run([sys.executable, "-c", blocks["python"] + "probabilities.tofile('served')"], check=True)
    scored = pd.read_csv("scored.csv")
    pd.testing.assert_frame_equal(predictions, scored.loc[frame.index, predictions.columns], atol=1e-6)
    assert (scored.repaid == scored.repaid_predicted).mean() > 0.85
    np.testing.assert_allclose(np.fromfile("served"), scored.repaid_yes, atol=1e-5)

    model = lightgbm.Booster(model_file="loans.txt")
    for feature, sign in ((0, 1), (1, -1)):  # income and debt
        sweeps = np.repeat(read_features("loans.txt", "bank1.csv")[:100], 300, axis=0)
        sweeps[:, feature] = np.tile(np.linspace(-20, 130, 300), 100)
        assert (sign * np.diff(model.predict(sweeps).reshape(100, 300))).min() == 0
