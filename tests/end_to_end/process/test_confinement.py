"""On a real node with several datasets, a study's code opens only its own."""

import contextlib

import pytest

from appliance.protocol.settings import Data
from appliance.trainer.confinement.launch import has_landlock
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.confined_code import SCRIPT, SCRIPT_SETTINGS, TASK, TASK_SETTINGS, probe, study_file
from tests.end_to_end.process.waiting import until

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.may_skip,
    pytest.mark.skipif(not has_landlock(), reason="needs Landlock"),
]

READS_IN_EACH_ROUND = """
import numpy as np, time
from p2pfl_node import Site

control = pathlib.Path({control!r})
for work in Site().work(initial={{"w": np.zeros(2, np.float32)}}):
    is_round = os.path.exists("passed") and "P2PFL_SIMULATION" not in os.environ  # the first pass is only a trial
    pathlib.Path("passed").touch()
    while is_round and not (control / "continue").exists():
        (control / "waits").touch()
        time.sleep(0.05)
    rows = open(os.environ["P2PFL_DATA"]).read()
    (control / "seen").write_text(f"{{rows}} {{opens(control.parent / 'new' / 'added')}}")
    work.submit({{"w": work.weights["w"] + 1}}, samples=100, metrics={{"loss": 1 / (1 + work.round)}})
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("confinement")
    for name in ("visits", "psychiatry", "weights"):
        (folder / name).write_text(name)

    with contextlib.closing(BundleCluster(folder, 1, accept_code=True)) as cluster:
        datasets = {"visits": Data(path=folder / "visits"), "psychiatry": Data(path=folder / "psychiatry", epsilon=1.0)}
        cluster["node0"].reconfigure(data=datasets)
        cluster.start()
        cluster.wait_leader()
        yield cluster


def draft(cluster, name, task, code, rounds=2):
    source = cluster.work_dir / f"{name}-source"
    source.mkdir()
    (source / "main.py").write_text(code)
    (cluster.work_dir / "draft.toml").write_text(study_file("visits", task, rounds))
    cluster.run("study", "new", name, "--from", "draft.toml", "--bundle", source)


def plant(cluster, name):
    path = cluster["node0"].config.state / "trainer" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


@pytest.mark.parametrize(
    ("name", "task", "code"),
    [("script", SCRIPT_SETTINGS, SCRIPT), ("task", TASK_SETTINGS, TASK)],
    ids=["script", "task"],
)
def test_code_opens_only_its_own_files_in_commands_and_rounds(cluster, name, task, code):
    folder = cluster.work_dir
    hidden = [folder / "psychiatry", plant(cluster, "programs/earlier/output"), plant(cluster, "data/datasets/x/rows")]
    unchangeable = [plant(cluster, "privacy/record")] if name == "script" else []
    usable = [folder / "visits", folder / "weights"]
    draft(cluster, name, task, probe(hidden=hidden, unchangeable=unchangeable, usable=usable) + code)

    cluster.run("check", f"{name}.toml")
    cluster.run("study", "start", f"{name}.toml")
    cluster.wait_state(name, "finished", within_s=120)

    assert not any("Traceback" in log for _, log in cluster.logs())


@pytest.mark.release
def test_running_script_gets_its_replaced_file_and_loses_an_added_dataset(cluster):
    control = cluster.work_dir / "control"
    control.mkdir()
    added = cluster.work_dir / "new" / "added"
    added.parent.mkdir()
    added.touch()
    draft(cluster, "running", SCRIPT_SETTINGS, probe() + READS_IN_EACH_ROUND.format(control=str(control)), rounds=4)
    cluster.run("study", "start", "running.toml")
    until((control / "waits").exists, "the script is in a round", within_s=120)

    (control / "new").write_text("corrected")
    (control / "new").replace(cluster.work_dir / "visits")
    node = cluster["node0"]
    node.reconfigure(data={**node.config.data, "added": Data(path=added)})
    cluster.run("reload")
    (control / "continue").touch()
    cluster.wait_state("running", "finished", within_s=120)

    assert (control / "seen").read_text() == "corrected False"
    assert node.status().faults == []
