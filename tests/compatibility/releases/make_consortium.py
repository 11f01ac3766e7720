"""Records a consortium's on-disk state.

Run ``python -m tests.compatibility.releases.make_consortium DIRECTORY`` in the release.

DIRECTORY/consortium.tar.xz has four members with their own trust anchors, site metrics, a split by patient,
personalized models, an analysis, a running study and a backup. Two members got SIGKILL. The keys are for tests only,
and the rows are synthetic.
"""

import csv
import json
import random
import shutil
import sys
import tarfile
from pathlib import Path

from appliance.config.cluster_file import read_cluster_file
from appliance.evidence import check
from appliance.node.membership.member_config import edit_document
from tests.compatibility.releases.make_stored import TIMEOUT_S, strip_owner
from tests.compatibility.releases.stored import MEMBERS, PORT, Consortium
from tests.end_to_end.process.waiting import until

TRAINING = """privacy = { exchange = "sum", site_metrics = "shared" }
aggregation = { most_drop = 1.0 }
[task]
name = "tabular"
data = "visits"
[task.options]
label = "died"
classes = ["no", "yes"]
numbers = ["age", "dose"]
categories = { arm = ["a", "b"] }
hidden = [4]
split = { group = "patient" }
"""
ANALYSIS = """privacy = { exchange = "sum" }
[task]
kind = "analysis"
name = "statistics"
data = "visits"
[task.options]
numbers = ["age", "dose", "days"]
categories = { arm = ["a", "b"], died = ["no", "yes"] }
analyses = [
  { method = "summary", by = "arm" },
  { method = "logistic", outcome = "died", terms = ["age", "arm"] },
  { method = "survival", time = "days", event = "died", by = "arm", step = 100, until = 600 },
  { method = "cox", time = "days", event = "died", terms = ["age", "arm"] },
]
"""


def record(home: Path) -> None:
    cluster = Consortium(home / "consortium")
    folder = cluster.folder
    _found(cluster)
    with cluster.running(home / "log") as processes:
        _start(cluster, "risk", f"rounds = {{ last = 3, interval_s = 0.5 }}\n{TRAINING}")
        _start(cluster, "paper", ANALYSIS)
        _wait(lambda: all(each["view"]["state"] == "finished" for each in cluster.studies().values()), "both finish")
        _wait(lambda: cluster.lineage("risk")[2]["answer"], "version 2 is personalized")
        _start(cluster, "running", f"rounds = {{ interval_s = 3.0 }}\n{TRAINING}")
        _wait(lambda: len(cluster.lineage("running")) > 2, "the study trains")
        cluster.export(folder / "exported")
        shutil.copy(check.__file__, folder / "exported")
        cluster.call("backup", folder / "node3.zip", node="node3")
        (folder / "expected.json").write_text(json.dumps(cluster.contents(), indent=1))
        for process in processes[:2]:
            process.kill()
    with tarfile.open(home / "consortium.tar.xz", "w:xz") as tar:
        tar.add(folder, ".", filter=lambda each: None if each.name.endswith((".png", ".svg")) else strip_owner(each))


def _found(cluster: Consortium) -> None:
    folder, rng = cluster.folder, random.Random(5)
    for number, node in enumerate(MEMBERS):
        (folder / node).mkdir(parents=True)
        _write_visits(folder / node / "visits.csv", rng)
        address = "--host", "127.0.0.1", "--mesh-port", str(PORT + 100 + 10 * number)
        cluster.call("member", "create", node, *address, "--ca", folder / f"{node}-ca", node=node)
    cluster.call("member", "found", "kept", *folder.glob("*/*.member.json"), "--out", cluster.file)
    options = "--fingerprint", read_cluster_file(cluster.file).fingerprint, "--accept", "all"
    for number, node in enumerate(MEMBERS):
        file = folder / node / "node.toml"
        data = f"visits=table:{file.with_name('visits.csv')}"
        cluster.call("member", "join", cluster.file, *options, "--data", data, node=node)
        values = {("operator", "port"): PORT + 102 + 10 * number, ("consensus", "election_timeout_s"): 5.0}
        file.write_text(edit_document(file.read_text().replace(f"{file.parent}/", ""), values, file))


def _start(cluster: Consortium, name: str, text: str) -> None:
    file = cluster.folder / f"{name}.toml"
    file.write_text(f'name = "{name}"\n{text}')
    _wait(lambda: cluster.run("study", "start", file).returncode == 0, f"{name} is started")


def _wait(condition, description: str) -> None:
    until(condition, description, within_s=TIMEOUT_S, every_s=2)
    print(description, flush=True)


def _write_visits(path: Path, rng: random.Random) -> None:
    with path.open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["patient", "age", "dose", "arm", "days", "died"])
        for row in range(300):
            age, dose = rng.randint(30, 90), round(rng.expovariate(0.1), 1)
            died = "yes" if rng.gauss(age, 10) > 65 else "no"
            table.writerow([row // 2, age, dose, rng.choice("ab"), rng.randint(1, 900), died])


if __name__ == "__main__":
    record(Path(sys.argv[1]).absolute())
