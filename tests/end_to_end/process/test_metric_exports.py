"""A real node's metrics, exported and then read back with pandas, a TensorBoard server and MLflow's client."""

import io
import json
import subprocess
import sys
import urllib.request

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data
from p2pfl_node import Node
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports

pytestmark = pytest.mark.timeout(400)
ROUNDS = 4
READ_MLFLOW = """
import json, sys
from mlflow import MlflowClient
client = MlflowClient(sys.argv[1])
runs = client.search_runs([client.get_experiment_by_name("p2pfl").experiment_id])
print(json.dumps([
    {
        "name": run.info.run_name, "status": run.info.status, "params": run.data.params, "last": run.data.metrics,
        "loss": sorted([each.step, each.value] for each in client.get_metric_history(run.info.run_id, "loss")),
    }
    for run in runs
]))
"""


def study(name, **options):
    return {
        "name": name,
        "task": {"name": "tabular", "data": "rows", "options": {"numbers": ["age", "weight"], **options}},
        "training": {"epochs": 5},
        "rounds": {"last": ROUNDS, "interval_s": 0.0, "watch": "auroc" if "classes" in options else "R2"},
        "delivery": {"window_s": 0.0},
        "privacy": {"exchange": "sealed", "trusted_sites": True},
    }


def export(node, *words, check=True):
    command = [sys.executable, "-m", "p2pfl_node", "study", "metrics", *words, "--config", node.config_path]
    return subprocess.run(command, capture_output=True, text=True, check=check, timeout=200)


def curve(node, name):
    return [[entry.study_round or 0, entry.metrics.loss] for entry in node.lineage(name) if entry.metrics]


def tensorboard_scalars(log_dir, run, tag):
    port = free_ports(1)
    options = ["--logdir", log_dir, "--host", "127.0.0.1", "--port", str(port), "--load_fast", "false"]
    url = f"http://127.0.0.1:{port}/data/plugin/scalars/scalars?run={run}&tag={tag}"

    def fetch():
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
                points = json.load(response)
        except OSError:
            return None
        return len(points) > ROUNDS and [[step, value] for _, step, value in points]

    with subprocess.Popen([sys.executable, "-m", "tensorboard.main", *options], stderr=subprocess.DEVNULL) as server:
        try:
            return until(fetch, "TensorBoard's scalars", within_s=120)
        finally:
            server.kill()


@pytest.mark.release
def test_exports_and_residuals_agree_with_the_lineage(make_cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    cluster = make_cluster(plan(1))
    node, table, logs, store = cluster["node0"], tmp_path / "rows.csv", tmp_path / "logs", f"sqlite:///{tmp_path}/m.db"
    values = np.random.default_rng(0).normal(size=(1000, 3))
    rows = (f"{a},{b},{'yes' if a > b + c else 'no'},{500 + 100 * a + 10 * c}\n" for a, b, c in values)
    table.write_text("age,weight,sick,cost\n" + "".join(rows))
    node.reconfigure(data={"rows": Data("table", table)}, studies=replace(node.config.studies, first=None))
    cluster.start()
    cluster.wait_leader()
    client = Node(node.config_path)
    client.start(study("cost", label="cost"))
    client.start(study("sick", label="sick", classes=["no", "yes"]))

    export(node, "sick", "--follow", "--tensorboard", logs, "--mlflow", store)
    assert node.api.study("sick").view.state == "finished"
    until(lambda: node.api.study("cost").view.state == "finished", "the regression", within_s=120)
    export(node, "--tensorboard", logs, "--mlflow", store)  # must not repeat the points of "sick"

    frame = pd.read_csv(io.StringIO(export(node).stdout))
    for name, metric in (("sick", "auroc"), ("cost", "R2")):
        evaluated = frame[(frame.study == name) & frame[metric].notna()]
        assert evaluated[["round", "loss"]].to_numpy() == pytest.approx(np.array(curve(node, name)), rel=1e-12)
        assert evaluated["round"].tolist() == [*range(ROUNDS + 1)]
        assert evaluated[evaluated.best].version.tolist() == [node.api.study(name).view.best.version]

    (run,) = logs.glob("sick_*")
    assert np.array(tensorboard_scalars(logs, run.name, "loss")) == pytest.approx(np.array(curve(node, "sick")))

    read = subprocess.run([sys.executable, "-c", READ_MLFLOW, store], capture_output=True, check=True)
    cost, sick = sorted(json.loads(read.stdout), key=lambda each: each["name"])
    assert (cost["loss"], sick["loss"]) == (curve(node, "cost"), curve(node, "sick"))
    assert cost["status"] == sick["status"] == "FINISHED"
    assert (sick["params"]["training.epochs"], sick["params"]["task.options.classes"]) == ("5", '["no", "yes"]')
    assert sick["last"]["best/auroc"] == node.api.study("sick").view.best.metrics.auroc

    refused = export(node, "sick", "--mlflow", f"http://user:secret@127.0.0.1:{free_ports(1)}", check=False)
    assert (refused.returncode, "secret" in refused.stderr, "Traceback" in refused.stderr) == (1, False, False)

    details = node.api.study("cost")
    assert details.residuals.version == details.view.best.version
    bins = details.residuals.bins
    mean_square = sum(each.rows * (each.mean**2 + each.std**2) for each in bins) / details.view.best.metrics.samples
    assert mean_square**0.5 == pytest.approx(details.view.best.metrics.own["RMSE"], rel=1e-3)
    assert (node.api.study("sick").residuals, node.api.study("sick").classes) == (None, ["no", "yes"])
