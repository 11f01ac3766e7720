"""Records a consortium's on-disk state.

Run ``python -m tests.compatibility.releases.make_consortium DIRECTORY`` in the release.

DIRECTORY/consortium.tar.xz has four members with their own trust anchors, site metrics, a split by patient,
personalized models, an analysis, the studies of ``GENERATED``, a running study with a compressed sum, and a backup.
It also has a description, approved variants, a pending proposal, two changed tables, declared identifiers, validated
regressions on one row for each person, a decision threshold, and a study that was paused in a round.
It has a computed last layer, and two studies that were paused between rounds: a tabular network with bins, a schedule
and server momentum, and a script whose optimizer and scheduler ``federate`` keeps. It has a script with local layers,
scores, personalized models and an approved sweep, and a paused private script.
Two members got SIGKILL. The keys are for tests only, and the data is synthetic.
"""

import contextlib
import csv
import functools
import json
import random
import re
import shutil
import sys
import tarfile
from pathlib import Path

import torch
from PIL import Image
from safetensors.torch import save_file

from appliance.common.ids import NodeName
from appliance.config.cluster_file import read_cluster_file
from appliance.evidence import check
from appliance.federation.storage.updates import UpdateStore
from appliance.node.membership.member_config import edit_document
from appliance.protocol.operator_requests import SetStudyState
from p2pfl_node import declare_operators
from tests.compatibility.releases.make_stored import TIMEOUT_S, strip_owner
from tests.compatibility.releases.stored import (
    HOLDERS,
    LATE_HOLDERS,
    MEMBERS,
    NODES,
    PORT,
    SCRIPT_ROUNDS,
    THRESHOLD,
    Consortium,
)
from tests.end_to_end.process.waiting import until

FIRST_PORT = PORT + 300
"""Each release needs 40 ports of its own, because they are committed and the tests run in parallel."""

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
PER_PERSON_ANALYSIS = """privacy = { exchange = "sum" }
[task]
kind = "analysis"
name = "statistics"
data = "visits"
[task.options]
numbers = ["age", "dose", "days"]
categories = { arm = ["a"], died = ["no", "yes"] }
unlisted = "other"
per_person = { id = "patient", first = "days" }
analyses = [
  { method = "summary" },
  { method = "logistic", outcome = "died", terms = ["age", "dose"], validate = true },
  { method = "cox", time = "days", event = "died", terms = ["age", "dose"], validate = true },
]
"""
LONG_ROUND = """privacy = { exchange = "sum", site_metrics = "shared" }
training = { epochs = 25, batch_size = 16 }
rounds = { last = 1, deadline_s = 900.0 }
[task]
name = "tabular"
data = "claims"
[task.options]
label = "paid"
classes = ["no", "yes"]
numbers = ["amount"]
hidden = [4]
split = { group = "holder" }
"""
PAUSE_AT = 0.7
"""The progress of node1 at which its round is paused. The test trains the remainder."""
GENERATED = {
    "trees": "--data visits --label died --model trees --site node0 --site node1 --site node2",
    "images": "--data scans --architecture shufflenet_v2_x0_5 --size 32",
    "bundled": "--data visits --bundle src --task train.py",
    "private": "--data visits --label died",
    "archived": "--data visits --label died",
    "private-trees": "--data visits --label died --model trees --epsilon 8",
    "layer": "--data scans --architecture shufflenet_v2_x0_5 --size 32 --weights weights/backbone.safetensors --freeze "
    "--compute-last-layer",
}
"""The options of ``study new`` for each study."""
LAST_ROUNDS = {"trees": 8, "private-trees": 8, "layer": 3}
"""The other generated studies have one round."""
PAUSE_WINDOW_S = 8.0
"""The interval between the rounds of a study that is paused between two of them."""
SCRIPT = """import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.zeros(4, np.float32)}):
    work.submit({"w": np.asarray(work.weights["w"]) + 0.1}, samples=100, metrics={"loss": 1.0})
"""
FEDERATED_SCRIPT = """import torch
from p2pfl_node import federate

torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.5)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.5)


def evaluate():
    state = optimizer.state.get(model.bias, {})
    return {
        "loss": model.bias.exp().item(),
        "steps": float(state.get("step", 0)),
        "moment": float(state.get("exp_avg", 0)),
        "rate": optimizer.param_groups[0]["lr"],
        "scheduled": scheduler.last_epoch,
    }


for epoch in federate(model, evaluate, train_samples=40, val_samples=40, keep=[optimizer, scheduler]):
    optimizer.zero_grad()
    model(torch.ones(3)).sum().backward()
    optimizer.step()
    scheduler.step()
"""
"""Reports the state of its optimizer and scheduler as metrics. Each gradient is 1, so a test can compute that state."""
PERSONAL_SCRIPT = """import argparse

import torch
from p2pfl_node import federate

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
arguments = parser.parse_args()

torch.manual_seed(0)
inputs = torch.randn(200, 3)
targets = (inputs.sum(1) + torch.randn(200) > 0).long()
model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=arguments.lr)
criterion = torch.nn.CrossEntropyLoss()


def evaluate():
    logits = model(inputs).detach()
    return {"loss": criterion(logits, targets), "logits": logits, "targets": targets}


for epoch in federate(
    model, evaluate, train_samples=200, val_samples=200, epochs=2, personal_epochs=1, local=[torch.nn.BatchNorm1d]
):
    model.train()
    optimizer.zero_grad()
    criterion(model(inputs), targets).backward()
    optimizer.step()
"""
PRIVATE_SCRIPT = """import torch
from p2pfl_node import federate, train_private

def make_samples(records):
    for age, died in zip(records["age"], records.text("died")):
        yield torch.tensor([age / 30 - 2], dtype=torch.float32), int(died == "yes")

torch.manual_seed(0)
model = torch.nn.Linear(1, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

for epoch in federate(model, keep=[optimizer]):
    train_private(model, optimizer, make_samples, torch.nn.functional.cross_entropy, batch_size=50)
"""


def record(home: Path) -> None:
    cluster = Consortium(home / "consortium")
    folder = cluster.folder
    _found(cluster)
    with cluster.running(home / "log") as processes:
        _start(cluster, "risk", f"rounds = {{ last = 3, interval_s = 0.5 }}\n{TRAINING}")
        _start(cluster, "paper", ANALYSIS)
        _start(cluster, "persons", PER_PERSON_ANALYSIS)
        _wait(lambda: _are_finished(cluster), "the three studies finish")
        _wait(lambda: cluster.lineage("risk")[2]["answer"], "version 2 is personalized")
        _run_generated(cluster)
        _evaluate_with_threshold(cluster)
        _run_variant(cluster)
        _propose_evaluation(cluster)
        _publish_description(cluster)
        _pause_network(cluster)
        _run_personal_script(cluster)
        _pause_script(cluster)
        _pause_private_script(cluster)
        _pause_in_round(cluster)

        compressed = 'delivery = { compression = "int8" }'
        _start(cluster, "running", f"rounds = {{ interval_s = 3.0 }}\n{compressed}\n{TRAINING}")
        _wait(lambda: len(cluster.lineage("running")) > 2, "the study trains")
        _change_tables(cluster)

        cluster.export(folder / "exported")
        shutil.copy(check.__file__, folder / "exported")
        cluster.call("backup", folder / "node3.zip", node="node3")
        (folder / "expected.json").write_text(json.dumps(cluster.contents(), indent=1))
        (folder / "descriptions.json").write_text(json.dumps(cluster.descriptions(), indent=1))

        # node0 keeps the update of the paused study, so that of the running study gets the second file.
        second_update = folder / "node0/state/update/update.1"
        until(second_update.exists, "node0 has two updates", within_s=TIMEOUT_S, every_s=0.01)
        for process in processes[:2]:
            process.kill()
    with tarfile.open(home / "consortium.tar.xz", "w:xz", preset=9) as tar:
        tar.add(folder, ".", filter=_without_plots)


def _without_plots(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if re.fullmatch(r"\./exported/.*\.(png|svg|pdf|html)", entry.name):
        return None
    return strip_owner(entry)


def _found(cluster: Consortium) -> None:
    folder, rng = cluster.folder, random.Random(5)
    for number, node in enumerate(MEMBERS):
        (folder / node).mkdir(parents=True)
        _write_visits(folder / node / "visits.csv", rng)
        _write_scans(folder / node / "scans", rng)
        cluster.add_claims(node, range(HOLDERS[node]))
        address = "--host", "127.0.0.1", "--mesh-port", str(FIRST_PORT + 10 * number)
        cluster.call("member", "create", node, *address, "--ca", folder / f"{node}-ca", node=node)
    cluster.call("member", "found", "kept", *folder.glob("*/*.member.json"), "--out", cluster.file)
    fingerprint = read_cluster_file(cluster.file).fingerprint

    # A description is withheld once its table's absolute path changes, so this table stays outside the archive.
    registry = folder.with_name("registry.csv")
    _write_visits(registry, rng)
    _write_backbone(folder / "weights/backbone.safetensors")

    for number, node in enumerate(MEMBERS):
        file = folder / node / "node.toml"
        visits = f"visits=table:{file.with_name('visits.csv')}"
        scans = f"scans=images:{file.with_name('scans')}"
        claims = f"claims=table:{file.with_name('claims.csv')}"
        accept = "ask" if node == "node1" else "all"
        options = ["--fingerprint", fingerprint, "--accept", accept]
        options += ["--data", visits, "--data", scans, "--data", claims]
        if node == "node0":
            options += ["--data", f"registry=table:{registry}"]
        cluster.call("member", "join", cluster.file, *options, node=node)

        values = {
            ("operator", "port"): FIRST_PORT + 2 + 10 * number,
            ("consensus", "election_timeout_s"): 5.0,
            ("studies", "code"): "../weights",
            ("data", "visits", "id"): "patient",
            ("data", "claims", "id"): "holder",
            # Local models take space and CPU time. Only node1 predicts with its own.
            ("trainer", "personalization"): node == "node1",
        }
        file.write_text(edit_document(file.read_text().replace(f"{file.parent}/", ""), values, file))


def _start(cluster: Consortium, name: str, text: str) -> None:
    file = cluster.folder / f"{name}.toml"
    file.write_text(f'name = "{name}"\n{text}')
    _wait(lambda: cluster.run("study", "start", file).returncode == 0, f"{name} is started")


def _approve_code(cluster: Consortium, name: str, *options: str, nodes: tuple[NodeName, ...] = NODES) -> None:
    """A site can approve a study only once it has received the code."""
    for node in nodes:
        approve = functools.partial(cluster.run, "study", "approve", name, *options, node=node)
        until(lambda approve=approve: approve().returncode == 0, f"{node} approves {name}", within_s=TIMEOUT_S)


def _run_generated(cluster: Consortium) -> None:
    (cluster.folder / "src").mkdir()
    (cluster.folder / "src/train.py").write_text(SCRIPT)
    for name in GENERATED:
        cluster.call("study", "start", _generate(cluster, name))
    _approve_code(cluster, "bundled", nodes=MEMBERS)
    _wait(lambda: _are_finished(cluster), "the generated studies finish")

    # The other members archive it.
    cluster.call("study", "delete", "archived", "--yes", node="node0")


def _generate(cluster: Consortium, name: str) -> Path:
    file = _draft(cluster, name, GENERATED[name], last=LAST_ROUNDS.get(name, 1))
    if name == "private":
        text = re.sub(r"(?m)^watch.*", "", file.read_text())
        text = re.sub(r"(?m)^site_metrics.*", "epsilon = 8.0", text)
        file.write_text(text)
    if name == "layer":
        assert 'last_layer = "lda"' in file.read_text()
    return file


def _draft(cluster: Consortium, name: str, options: str, *, last: int) -> Path:
    with contextlib.chdir(cluster.folder):
        cluster.call("study", "new", name, "--yes", *options.split())

    file = cluster.folder / f"{name}.toml"
    text = re.sub(r"(?m)^last = \d+", f"last = {last}", file.read_text())
    text = re.sub(r"(?m)^warmup_rounds = \d+", "warmup_rounds = 1", text)
    file.write_text(text)
    return file


def _evaluate_with_threshold(cluster: Consortium) -> None:
    with contextlib.chdir(cluster.folder):
        cluster.call("study", "new", "alarm", "--evaluate", "trees", "--threshold", str(THRESHOLD), "--yes")
        cluster.call("study", "start", "alarm.toml")
    _wait(lambda: _are_finished(cluster), "the evaluation finishes")


def _run_variant(cluster: Consortium) -> None:
    """Approve two variants at node1, and use one of them."""
    cluster.call("study", "approve", "trees", "--variants", "2", "--note", "Ethics vote 7")
    cluster.propose_variant("first-variant")
    _wait(lambda: _are_finished(cluster), "the variant finishes")


def _propose_evaluation(cluster: Consortium) -> None:
    with contextlib.chdir(cluster.folder):
        cluster.call("study", "new", "proposed", "--evaluate", "trees", "--all-sites", "--yes")
        cluster.call("study", "propose", "proposed.toml")


def _publish_description(cluster: Consortium) -> None:
    cluster.call("data", "publish", "registry", "--yes", node="node0")
    _wait(cluster.descriptions, "the description is listed")


def _pause_network(cluster: Consortium) -> None:
    file = _draft(cluster, "network", "--data visits --label died", last=3)
    for key in ("numeric_bins", "schedule", "momentum"):
        assert f"\n{key} = " in file.read_text(), key

    _start_with_interval(cluster, file)
    _pause_at_version(cluster, "network", 3)


def _draft_script(cluster: Consortium, name: str, source: str, options: str = "", *, last: int) -> Path:
    """node3 takes no part, because the test restores it from a backup, which lacks what ``federate`` keeps."""
    (cluster.folder / name).mkdir()
    (cluster.folder / name / "train.py").write_text(source)
    sites = " ".join(f"--site {node}" for node in NODES)
    return _draft(cluster, name, f"{name}/train.py --data visits {sites} {options}", last=last)


def _run_personal_script(cluster: Consortium) -> None:
    file = _draft_script(cluster, "personal", PERSONAL_SCRIPT, "-- --lr 0.1", last=2)
    cluster.call("study", "start", file)
    _approve_code(cluster, "personal", "--variants", "1", "--allow=--lr=0.2")
    _wait(lambda: cluster.studies()["personal"]["view"]["state"] == "finished", "the script finishes")

    export = "model", "export", "--own", "--study", "personal", "--out", cluster.folder.with_name("own.safetensors")
    _wait(lambda: cluster.run(*export).returncode == 0, "node1 has its personalized model")


def _pause_private_script(cluster: Consortium) -> None:
    file = _draft_script(cluster, "private-script", PRIVATE_SCRIPT, "--epsilon 8 --batch-size 50", last=SCRIPT_ROUNDS)
    _start_with_interval(cluster, file)
    _approve_code(cluster, "private-script")
    _pause_at_version(cluster, "private-script", 2)


def _pause_script(cluster: Consortium) -> None:
    file = _draft_script(cluster, "federated", FEDERATED_SCRIPT, last=SCRIPT_ROUNDS)
    _start_with_interval(cluster, file)
    _approve_code(cluster, "federated")
    _pause_at_version(cluster, "federated", 2)
    for node in NODES:
        checkpoints = cluster.folder / node / "state/trainer/checkpoint"
        assert any(checkpoints.rglob("round-1")), f"{node} has kept nothing"


def _start_with_interval(cluster: Consortium, file: Path) -> None:
    text = re.sub(r"(?m)^interval_s = \S+", f"interval_s = {PAUSE_WINDOW_S}", file.read_text())
    file.write_text(text)
    cluster.call("study", "start", file)


def _pause_at_version(cluster: Consortium, name: str, version: int) -> None:
    """Version 1 holds only statistics, so version 2 is the result of the first training round."""
    digest = cluster.studies()[name]["digest"]
    until(lambda: len(cluster.lineage(name)) > version, f"{name} has version {version}", within_s=TIMEOUT_S)
    cluster.api().submit_request(SetStudyState(study=name, to="pause", digest=digest))

    _wait(lambda: cluster.studies()[name]["view"]["state"] == "paused", f"{name} is paused")
    assert cluster.lineage(name)[-1]["version"] == version, "increase PAUSE_WINDOW_S"


def _pause_in_round(cluster: Consortium) -> None:
    """Pause a study while node1, which has the most rows, still trains. Then change the table of node2."""

    def is_nearly_trained() -> bool:
        status = cluster.get("/v1/status")
        progress = status["progress"] or 0.0
        return PAUSE_AT <= progress < 1.0 and len(cluster.lineage("paused")) == 2

    _start(cluster, "paused", LONG_ROUND)
    digest = cluster.studies()["paused"]["digest"]
    until(is_nearly_trained, "node1 has trained most of the round", within_s=TIMEOUT_S)

    # A command would take so long to start that node1 could finish.
    cluster.api().submit_request(SetStudyState(study="paused", to="pause", digest=digest))
    checkpoint = cluster.folder / "node1/state/trainer/checkpoint" / f"study-{digest.removeprefix('sha256:')}"
    _wait(checkpoint.exists, "node1 has a checkpoint")
    for node in MEMBERS:
        assert _has_trained_update(cluster, node) == (node != "node1"), f"{node}: change the round's length"

    cluster.add_claims("node2", LATE_HOLDERS)


def _has_trained_update(cluster: Consortium, node: NodeName) -> bool:
    """Return whether a node has an update of the study ``paused`` that was trained on its latest version."""
    base = cluster.lineage("paused")[-1]["digest"]
    updates = UpdateStore(cluster.folder / node / "state/update").load()
    return any(update.study == "paused" and update.base == base for update in updates)


def _change_tables(cluster: Consortium) -> None:
    for node in ("node0", "node2"):
        cluster.add_visits(node, first_patient=1000)

    count = len(cluster.lineage("running")) + 2
    _wait(lambda: len(cluster.lineage("running")) > count, "the changed tables train")


def _are_finished(cluster: Consortium) -> bool:
    return all(each["view"]["state"] == "finished" for each in cluster.studies().values())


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


def _write_scans(folder: Path, rng: random.Random) -> None:
    for label, darkest in (("dark", 0), ("light", 128)):
        (folder / label).mkdir(parents=True)
        for index in range(30):
            pixels = bytes(darkest + rng.randrange(128) for _ in range(64))
            Image.frombytes("L", (8, 8), pixels).save(folder / label / f"{index}.png")


def _write_backbone(path: Path) -> None:
    """Write random weights with only two values in each convolution, which compress well."""
    declare_operators()
    import torchvision  # noqa: PLC0415 - its import needs the operators

    torch.manual_seed(0)
    state = torchvision.models.shufflenet_v2_x0_5().state_dict()
    state["fc.weight"].zero_()
    for name, tensor in state.items():
        if tensor.dim() == 4:
            state[name] = tensor.sign() / tensor[0].numel() ** 0.5

    path.parent.mkdir()
    save_file(state, path)


if __name__ == "__main__":
    record(Path(sys.argv[1]).absolute())
