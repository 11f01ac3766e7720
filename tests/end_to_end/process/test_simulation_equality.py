"""With the sites' node.toml files, ``simulate`` commits the same bytes as their real nodes, for each type of task.

The case of a Flower app is in ``tests/end_to_end/flower/test_studies.py``.
"""

import base64
import contextlib
import json
import os
import re
import runpy
import tomllib
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.analysis.result import decode_tables
from appliance.analysis.run import run_locally
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import Data
from appliance.protocol.transcript import Transcript
from appliance.simulation import workers
from appliance.simulation.jobs import analysis_job
from appliance.study_setup.study_file import render_study, study_from_mapping
from appliance.trainer.loading.task_code import code_digest
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.simulated_models import assert_simulation_equals_cluster, config_options, run
from tests.unit.trainer.images.samples import write_classes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

# The product never seeds the noise of trees and of differential privacy, so the test replaces its source.
SITECUSTOMIZE = """\
import numpy as np
from appliance.dp_sgd.secure_random import SecureRandom

SecureRandom._uniform = lambda _, count: 1 - np.random.default_rng(count).random(count)
SecureRandom.integers = lambda _, count, bound: np.random.default_rng(count).integers(bound, size=count)
"""
SCRIPT = """\
import os
import numpy as np
from p2pfl_node import Site

rows = np.loadtxt(os.environ["P2PFL_DATA"], delimiter=",", skiprows=1, usecols=(0, 1))
site = Site()
velocity = np.zeros(2)
for work in site.work(initial={"w": np.zeros(2)}):
    error = rows.mean(0) + int(site.name[-1]) - work.weights["w"]
    if work.kind == "train":
        velocity = velocity / 2 + error / 4
    work.submit({"w": work.weights["w"] + velocity}, samples=len(rows), metrics={"loss": error @ error})
"""
TASKS = Path(__file__).with_name("tasks")
SUM = {"exchange": "sum"}
SEALED = {"exchange": "sealed"}
SHARED = {"exchange": "sum", "site_metrics": "shared"}
TRUSTED = {"trusted_sites": True}
NO_DELAY = {"window_s": 0.0}
WITHOUT_NODE1 = ("validating", "two-sites")


def table_task(**options):
    columns = {"label": "y", "classes": ["no", "yes"], "numbers": ["a", "b"]}
    return {"name": "tabular", "data": "table", "options": columns | options}


def plugin_task(**options):
    name = "stateful:Stateful"
    return {"name": name, "data": "table", "code": code_digest(name, TASKS), "options": options}


def write_table(path, number):
    """Write a site's rows. The last site has its own names for a column and for the classes."""
    rows = np.random.default_rng(number).normal(number / 4, size=(300 + 70 * number, 2))
    if number < 2:
        path.write_text("a,b,y\n" + "".join(f"{a},{b},{'yes' if a > b else 'no'}\n" for a, b in rows))
        return Data("table", path)
    path.write_text("alter,b,y\n" + "".join(f"{a},{b},{'ja' if a > b else 'nein'}\n" for a, b in rows))
    return Data("table", path, columns={"a": "alter"}, values={"y": {"ja": "yes", "nein": "no"}})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("equality")
    (folder / "python").mkdir()
    (folder / "python" / "sitecustomize.py").write_text(SITECUSTOMIZE)

    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        patch.setenv("PYTHONPATH", str(folder / "python"), prepend=os.pathsep)
        for name in ("_uniform", "integers"):  # small trees train in this process
            patch.setattr(SecureRandom, name, getattr(SecureRandom, name))
        runpy.run_path(str(folder / "python" / "sitecustomize.py"))
        patch.setattr(workers, "count_cores", lambda: 2)
        workers.stop_workers()
        stack.callback(workers.stop_workers)

        cluster = stack.enter_context(contextlib.closing(BundleCluster(folder, 3, accept_code=True)))
        for number, node in enumerate(cluster.nodes.values()):
            images = write_classes(node.folder / "images", ["cat", "dog"], count=12 + number)
            held_out = write_classes(node.folder / "held-out", ["cat", "dog"], count=6, seed=100)
            data = {
                "table": write_table(node.folder / "rows.csv", number),
                "images": Data("images", images, held_out),
            }
            node.reconfigure(data=data, studies=replace(node.config.studies, code=TASKS))
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start(cluster, name, **settings):
    settings = {"name": name, "task": table_task(), "privacy": SUM, **settings}
    if "kind" not in settings["task"]:
        settings["rounds"] = {"last": 2, "interval_s": 0.0, **settings.get("rounds", {})}
    (cluster.work_dir / f"{name}.toml").write_text(render_study(study_from_mapping(settings)))
    run(cluster, "study", "start", f"{name}.toml")


def compare(cluster, name, **settings):
    start(cluster, name, **settings)
    if name in WITHOUT_NODE1:  # earlier studies of this cluster may have summed the same columns with node1
        cluster.run("study", "approve", name, node="node1")
    return assert_simulation_equals_cluster(cluster, name)


def test_network_and_a_study_that_continues_it_with_compressed_sealed_updates(cluster):
    compare(cluster, "network", privacy=SHARED)

    output = compare(
        cluster,
        "continued",
        initial="study:network",
        task=table_task(held_out=0.4),
        privacy=SEALED,
        delivery={"compression": "int8", **NO_DELAY},
    )
    assert len(re.findall(r"node\d: \d+ validation samples", output)) == 3


@pytest.mark.release
def test_trees(cluster):
    compare(cluster, "trees", task=table_task(model="trees"), rounds={"last": 4})


@pytest.mark.release
def test_images(cluster):
    options = {"classes": ["cat", "dog"], "architecture": "squeezenet1_1", "size": 32}
    task = {"name": "image-classification", "data": "images", "options": options}
    compare(cluster, "images", task=task, privacy=SHARED, rounds={"last": 1})


def test_last_layer_from_summed_statistics(cluster):
    options = {"classes": ["cat", "dog"], "architecture": "shufflenet_v2_x0_5", "size": 32, "last_layer": "computed"}
    task = {"name": "image-classification", "data": "images", "options": options}
    compare(cluster, "lda", task=task, privacy=SHARED, rounds={"last": 4, "watch": "loss"})


@pytest.mark.release
def test_plugin_with_local_layers_and_state_between_rounds(cluster):
    compare(cluster, "plugin", task=plugin_task())


def test_script(cluster):
    (cluster.work_dir / "source").mkdir()
    (cluster.work_dir / "source" / "train.py").write_text(SCRIPT)
    run(cluster, "study", "new", "script", "--bundle", "source", "--task", "train.py", "--data", "table")
    task = tomllib.loads((cluster.work_dir / "script.toml").read_text())["task"]
    compare(cluster, "script", task=task, rounds={"watch": "loss"})


@pytest.mark.release
def test_analysis(cluster):
    analyses = [{"method": "summary", "by": "y"}, {"method": "logistic", "outcome": "y", "terms": ["a"]}]
    options = {"numbers": ["a", "b"], "categories": {"y": ["no", "yes"]}, "analyses": analyses}
    start(cluster, "analysis", task={"name": "statistics", "kind": "analysis", "data": "table", "options": options})
    transcripts = []

    def record(*arguments):
        transcript, error = run_locally(*arguments)
        transcripts.append(transcript)
        return transcript, error

    with mock.patch.object(analysis_job, "run_locally", record):
        run(cluster, "simulate", "analysis.toml", *config_options(cluster))
    cluster.wait_state("analysis", "finished")

    # Only the comparison with earlier studies, which has no float, and the secret salt are missing in a simulation.
    evidence = json.loads(b"".join(cluster["node0"].api.evidence_chunks("analysis", totals=True)))
    committed = Transcript.decode(base64.b64decode(evidence["totals"]))
    assert [totals.floats for totals in transcripts[0].sums] == [totals.floats for totals in committed.sums]
    tables = decode_tables(committed.result)
    for table in tables.values():
        del table.details["salt"]
    assert decode_tables(transcripts[0].result) == tables


FURTHER_STUDIES = {
    "private": {"privacy": {"epsilon": 8.0, **SUM}, "task": table_task(held_out=0.6)},
    "median": {"privacy": SEALED, "delivery": NO_DELAY, "aggregation": {"strategy": "median"}},
    "capped": {"aggregation": {"strategy": "fedadam", "most_samples": 260}},
    "rejected": {"privacy": SEALED | TRUSTED, "delivery": NO_DELAY, "aggregation": {"most_samples": 325}},
    "validating": {"privacy": SHARED | TRUSTED, "rounds": {"validation_only": ["node1"]}},
    "two-sites": {"privacy": {"sites": ["node0", "node2"], **SUM, **TRUSTED}},
    "patience": {"training": {"learning_rate": 0.1}, "rounds": {"last": 20, "patience": 1}},
}


@pytest.mark.release
@pytest.mark.parametrize("name", FURTHER_STUDIES)
def test_further_settings(cluster, name):
    compare(cluster, name, **FURTHER_STUDIES[name])


@pytest.mark.release
def test_rollback_discards_the_compression_error(cluster):
    compare(
        cluster,
        "rollback",
        privacy=SEALED,
        delivery={"compression": "int8", **NO_DELAY},
        task=plugin_task(bad_round=2),
        training={"learning_rate": 0.02},
        rounds={"last": 4},
    )
    assert any(entry.rolled_back_to for entry in cluster["node0"].api.lineage("rollback"))


@pytest.mark.release
def test_initial_model_from_an_exported_file(cluster):
    start(cluster, "source", aggregation={"strategy": "fedavgm"})
    cluster.wait_state("source", "finished")
    run(cluster, "model", "export", "latest", "--study", "source", "--out", "source.safetensors")
    output = compare(cluster, "from-file", initial="source.safetensors", task=table_task(held_out=0.4))

    removed = re.search(r"node0: (\d+ validation samples)", output)[1]
    draft = (cluster.work_dir / "from-file.toml").read_text().replace("from-file", "draft")
    (cluster.work_dir / "draft.toml").write_text(draft)
    assert removed in run(cluster, "check", "draft.toml")
