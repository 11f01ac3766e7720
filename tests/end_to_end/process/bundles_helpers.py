"""What ``test_bundles.py`` shares with other tests."""

import re

SECRET = "patient-4711"
SCRIPT = """\
import os, pathlib, subprocess, sys
import numpy as np
from p2pfl_node import Site
from helpers.step import STEP

subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()  # child-of-script"], start_new_session=True)
site = Site()
for work in site.work(initial={"w": np.zeros(2)}):
    if work.kind == "train" and site.name == work.study["task"]["options"].get("fails"):
        raise type("PatientError", (KeyError,), {})(open(os.environ["P2PFL_DATA"].replace(".csv", ".id")).read())
    work.submit({"w": work.weights["w"] + STEP}, samples=20, metrics={"loss": 1.0}, epsilon=0.5)
pathlib.Path("finished").touch()
"""

OTHERS = ("node1", "node2")


def edit(cluster, name, **values):
    path = cluster.work_dir / f"{name}.toml"
    text = path.read_text()
    for key, value in {"last": 2, "interval_s": 0.0, **values}.items():
        text = re.sub(rf"(?m)^{key} = .*$", f"{key} = {value}", text)
    path.write_text(text)
    return path


def new_script(cluster, name, step=1.0, options="", privacy=""):
    source = cluster.work_dir / f"{name}-source"
    (source / "helpers").mkdir(parents=True)
    (source / "train.py").write_text(SCRIPT)
    (source / "helpers" / "step.py").write_text(f"STEP = {step}\n")
    (source / "rows.csv").write_text(SECRET)
    output = cluster.run("study", "new", name, "--bundle", source, "--task", "train.py")
    path = edit(cluster, name)
    path.write_text(path.read_text().replace("[task.options]", f"[task.options]\n{options}") + privacy)
    return output


def workspaces(cluster, name, node):
    return [*(cluster[node].config.state / "trainer" / "programs").glob(f"{name}-*")]
