"""A script that returns scores gives its study the results of a built-in classifier, on real nodes."""

import contextlib
import csv
import re

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score

from p2pfl_node import Node
from tests.end_to_end.process.bundle_cluster import BundleCluster

pytestmark = [pytest.mark.timeout(600), pytest.mark.release]

SCRIPT = """
import sys

import numpy as np
import torch
from torch.nn.functional import binary_cross_entropy_with_logits

from p2pfl_node import Site, federate

rows = torch.from_numpy(np.load(f"{sys.argv[1]}/{Site().name}.npy")).float()
train, val = rows[::2], rows[1::2]
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.5)


def evaluate():
    logits = model(val[:, :2])
    return {"logits": logits, "targets": val[:, 2], "persons": np.arange(len(val)) // 3, "spread": logits.std()}


for _ in federate(model, evaluate, train_samples=len(train), val_samples=len(val), keep=[optimizer]):
    for batch in train.split(16):
        optimizer.zero_grad()
        binary_cross_entropy_with_logits(model(batch[:, :2]), batch[:, 2:]).backward()
        optimizer.step()
"""


@pytest.mark.parametrize("is_swapped", [False, True])
def test_study_of_a_script_has_the_results_of_a_classifier(tmp_path, is_swapped):
    features, labels = load_breast_cancer(return_X_y=True)
    features = features[:, [1, 7]]
    table = np.column_stack([(features - features.mean(0)) / features.std(0), labels])
    sites = np.split(np.random.default_rng(0).permutation(table), [260, 450])
    if is_swapped:
        sites[2][:, 2] = 1 - sites[2][:, 2]
    for index, rows in enumerate(sites):
        np.save(tmp_path / f"node{index}.npy", rows)
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text(SCRIPT)

    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.run("study", "new", "s", "--rounds", 4, "--all-sites", "code/train.py", "--", tmp_path)
        path = tmp_path / "s.toml"
        path.write_text(re.sub(r"(?m)^interval_s = .*", "interval_s = 1.0", path.read_text()))
        cluster.run("study", "start", path)
        cluster.wait_state("s", "finished", within_s=400)

        best = cluster.view("s").best
        weights = Node(cluster["node0"].config_path).weights("s", best.version)
        warnings = [cluster.invoke("status", node=f"node{index}").stdout for index in range(3)]
        cluster.run("study", "result", "s", "--out", "result")

    validation = np.concatenate([rows[1::2] for rows in sites])
    expected = roc_auc_score(validation[:, 2], validation[:, :2] @ np.asarray(weights["weight"])[0])
    assert best.metrics.samples == len(validation)
    assert best.metrics.auroc == pytest.approx(expected, abs=0.001)
    assert best.metrics.own["spread"] > 0
    assert ["swapped" in text for text in warnings] == [False, False, is_swapped]

    with (tmp_path / "result/classes.csv").open() as file:
        assert [int(row["rows"]) for row in csv.DictReader(file)] == np.bincount(validation[:, 2].astype(int)).tolist()
    for name in ("report.html", "calibration.csv", "performance_by_site.csv"):
        assert (tmp_path / "result" / name).stat().st_size
