"""Records a release's on-disk state.

Run ``python -m tests.compatibility.releases.make_stored DIRECTORY`` in its checkout.

DIRECTORY/clean is a three-node cluster after a clean shutdown. DIRECTORY/killed is the same cluster a few rounds later,
after kill -9 with a pending update. clean.json and killed.json list what a later release must read from them, and
stored.tar.xz contains all of it. The keys are for tests only.
"""

import csv
import json
import lzma
import os
import random
import shutil
import signal
import subprocess
import sys
import tarfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import safetensors.numpy
from numpy.typing import NDArray

from appliance.common.ids import StudyName
from appliance.evidence import check
from appliance.system.unix_sockets import UnixConnection
from tests.compatibility.releases.stored import NODES, PORT, Cluster
from tests.end_to_end.process.waiting import until

TIMEOUT_S = 600.0
LINEAGE_KEYS = ("version", "round", "digest", "base", "updates", "samples", "metrics", "rolled_back_to")
ENTRIES = 4400
"""More log entries than it takes to trigger compaction into a snapshot."""

TASK = """import torch
from torch import nn

from p2pfl_node import Samples, Task, load


class Small(Task):
    name = "small"
    classes = 10
    metrics = {"probability of the answer": lambda outputs, targets: outputs.softmax(1).amax(1)}

    def network(self):
        return nn.Sequential(nn.AvgPool2d(7), nn.Flatten(), nn.Linear(16, 10))


def rows(digits):
    return Samples(torch.from_numpy(digits.images).float().unsqueeze(1) / 255, torch.from_numpy(digits.labels).long())


def make(data, options, cache):
    digits = load(data, cache)
    return Small(rows(digits.training), rows(digits.held_out), shard=data.shard)
"""
TABLE = """
[task.options]
label = "repaid"
classes = ["no", "yes"]
numbers = ["income", "debt"]
categories = { job = ["clerk", "smith", "farmer"] }
hidden = [4]
"""
STUDIES: dict[StudyName, str] = {
    "digits": """initial = "first.safetensors"
task = { name = "ann", data = "digits" }
training = { learning_rate = 0.005 }
rounds = { interval_s = 8.0 }
aggregation = { most_drop = 1.0 }
delivery = { window_s = 0.2, compression = "int8" }
""",
    "loans": f"""description = "Which loan is repaid?"
training = {{ batch_size = 50 }}
rounds = {{ last = 2, interval_s = 0.5 }}
privacy = {{ epsilon = 8.0 }}
[task]
name = "tabular"
data = "loans"
{TABLE}""",
    "small": """rounds = { last = 2, interval_s = 0.5 }
privacy = { exchange = "sum" }
[task]
name = "small_task:make"
data = "digits"
""",
    "loans-on": f"""training = {{ epochs = 400 }}
rounds = {{ interval_s = 4.0 }}
[task]
name = "tabular"
data = "payments"
{TABLE}""",
    "unapproved": f"""rounds = {{ last = 2 }}
[task]
name = "tabular"
data = "payments"
{TABLE}""",
}


class Recorder:
    """Drives a cluster through every operation that leaves data on disk."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.cluster = Cluster(home / "cluster")
        self.folder = self.cluster.folder

    def record(self) -> None:
        self._prepare()
        process = self._start()
        self._study("digits")
        self._until("digits has version 3", lambda: self._newest("digits") >= 3)
        self.cluster.call("model", "rollback", "1")
        self._until("digits resumes", lambda: self.cluster.lineage("digits")[-1]["rolled_back_to"] is None)
        self.cluster.call("study", "stop", "digits")
        for name in ("loans", "small"):
            self._study(name)
            self._until(f"{name} is finished", lambda name=name: self._state(name) == "finished")  # type: ignore[misc]
        self._study("loans-on")
        self._study("unapproved", is_approved=False)
        self._until("loans-on trains", lambda: self._newest("loans-on") >= 2)
        self._export()
        self._revoke()
        self._fill_log()
        self._write_expected("clean")
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0
        self._copy("clean")

        process = self._start()
        before = self._newest("loans-on")
        self._until("loans-on resumes", lambda: self._newest("loans-on") >= before + 2)
        self._write_expected("killed")
        until(self._has_pending_update, "a pending update", within_s=TIMEOUT_S, every_s=0.02)
        for pid in (process.pid, *_descendants(process.pid)):
            os.kill(pid, signal.SIGKILL)
        process.wait()
        self._copy("killed")
        self._pack()

    def _prepare(self) -> None:
        self.home.mkdir(parents=True)
        self.cluster.call("init", self.folder, "--nodes", "3", "--base-port", str(PORT), "--cluster", "kept")
        for name in ("studies", "code", "exported"):
            (self.folder / name).mkdir()
        (self.folder / "code/small_task.py").write_text(TASK)
        rng = random.Random(7)
        for node in NODES:
            path = self.folder / node / "node.toml"
            text = path.read_text()
            for old, new in (
                ('accept = "all"', 'accept = "ask"'),
                ('first = "study.toml"', 'code = "../code"'),
                ("shards = 3", "shards = 12"),
            ):
                assert old in text
                text = text.replace(old, new)
            for data, budget in (("loans", "epsilon = 20.0\n"), ("payments", "")):
                _write_loans(self.folder / node / f"{data}.csv", rng)  # datasets with one file would share the budget
                text += f'\n[data.{data}]\nsource = "table"\npath = "{data}.csv"\n{budget}'
            path.write_text(f"{text}\n[trainer]\ncheckpoint_s = 0.1\n")
            (self.folder / node / "study.toml").unlink()
        safetensors.numpy.save_file(_mostly_zeros(), self.folder / "studies/first.safetensors")

    def _start(self) -> "subprocess.Popen[bytes]":
        process = self.cluster.start(self.home / "log")
        self._until("the nodes have a leader", self.cluster.has_leader)
        return process

    def _study(self, name: StudyName, *, is_approved: bool = True) -> None:
        file = self.folder / "studies" / f"{name}.toml"
        file.write_text(f'name = "{name}"\n{STUDIES[name]}')
        if "_task:" in STUDIES[name]:
            text = self.cluster.run("check", file).stderr  # the error contains the code's digest
            file.write_text(f'{file.read_text()}code = "sha256:{text.rpartition("sha256:")[2][:64]}"\n')
        self.cluster.call("study", "start", file, node="node0")
        for node in NODES[1:] if is_approved else ():
            self.cluster.call("study", "approve", name, node=node)

    def _export(self) -> None:
        exported = self.folder / "exported"
        for study, version, suffix, *options in (
            ("digits", "1", "safetensors"),
            ("loans", "2", "safetensors"),
            ("loans", "2", "pt2", "--format", "torch"),
        ):
            file = exported / f"{study}-{version}.{suffix}"
            self.cluster.call("model", "export", version, "--study", study, "--out", file, *options)
        predict = "model", "predict", "2", self.folder / "node1/loans.csv", "--study", "loans"
        self.cluster.call(*predict, "--common", "--out", exported / "loans-2.csv")
        for study in ("digits", "loans", "small"):
            self.cluster.call("evidence", study, "--out", exported / f"{study}-evidence.json")
        shutil.copy(check.__file__, exported)

    def _revoke(self) -> None:
        authority = self.folder / "ca"
        self.cluster.call("pki", "csr", "node3", self.folder / "node3")
        self.cluster.call("pki", "issue", "--ca", authority, "--host", "127.0.0.1", self.folder / "node3/node.csr")
        self.cluster.call("pki", "revoke", "--ca", authority, "node3")
        self.cluster.call("pki", "distribute", authority / "revoked.pem")

    def _fill_log(self) -> None:
        """Trigger log compaction by repeating an approval, which changes no state."""
        digest = self.cluster.studies()["loans-on"]["digest"]
        body = json.dumps({"type": "Decide", "study": "loans-on", "digest": digest, "approves": True})

        def submit(count: int) -> None:
            connection = UnixConnection(self.folder / "node0/state/operator.sock", TIMEOUT_S)
            for _ in range(count):
                connection.request("POST", "/v1/requests", body)
                response = connection.getresponse()
                text = response.read().decode()
                assert response.status == 204, text

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(submit, [ENTRIES // 8] * 8))
        snapshots = [self.folder / node / "state/consensus/snapshot" for node in NODES]
        self._until("the log begins with a snapshot", lambda: all(path.exists() for path in snapshots))

    def _has_pending_update(self) -> bool:
        states = [self.folder / node / "state" for node in NODES]
        return any(
            (state / "update/update").exists() and any((state / "trainer/checkpoint").iterdir()) for state in states
        )

    def _state(self, name: StudyName) -> str:
        return str(self.cluster.studies()[name]["view"]["state"])

    def _newest(self, name: StudyName) -> int:
        return max((each["version"] for each in self.cluster.lineage(name)), default=-1)

    def _write_expected(self, name: str) -> None:
        """Record what a later release must read."""
        studies = [
            {
                "name": study,
                "digest": each["digest"],
                **{key: each["view"][key] for key in ("state", "sites", "epsilon")},
                "lineage": [{key: entry.get(key) for key in LINEAGE_KEYS} for entry in self.cluster.lineage(study)],
            }
            for study, each in self.cluster.studies().items()
        ]
        (self.home / f"{name}.json").write_text(json.dumps({"studies": studies}, indent=1))

    def _copy(self, name: str) -> None:
        shutil.copytree(
            self.folder, self.home / name, symlinks=True, ignore=shutil.ignore_patterns("*.sock", "__pycache__")
        )

    def _pack(self) -> None:
        """Write the archive. Files of the same name are adjacent, so that duplicate models compress away."""
        paths = [path for name in ("clean", "killed") for path in (self.home / name).rglob("*")]
        members = sorted(
            (path for path in paths if path.is_file() or not any(path.iterdir())), key=lambda path: (path.name, path)
        )
        with (
            lzma.open(self.home / "stored.tar.xz", "wb", preset=9 | lzma.PRESET_EXTREME) as out,
            tarfile.open(fileobj=out, mode="w") as tar,
        ):
            for path in (*members, self.home / "clean.json", self.home / "killed.json"):
                tar.add(path, str(path.relative_to(self.home)), filter=strip_owner)

    def _until(self, description: str, condition: Callable[[], bool]) -> None:
        until(condition, description, within_s=TIMEOUT_S, every_s=2)
        print(description, flush=True)


def _write_loans(path: Path, rng: random.Random) -> None:
    with path.open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["income", "debt", "job", "repaid"])
        for _ in range(150):
            income, debt = rng.gauss(40, 15), rng.expovariate(1 / 20)
            job = rng.choice(["clerk", "smith", "farmer"])
            table.writerow([f"{income:.1f}", f"{debt:.1f}", job, "yes" if income - debt > 15 else "no"])


def _mostly_zeros() -> dict[str, NDArray[np.float32]]:
    """Return the paper's network with mostly zero weights, which compress well and which training does not change."""
    rng = np.random.default_rng(1)
    layers = {"hidden1": (128, 784), "hidden2": (2096, 128), "output": (10, 2096)}
    tensors: dict[str, NDArray[np.float32]] = {
        f"{name}.weight": np.zeros(shape, np.float32) for name, shape in layers.items()
    }
    tensors |= {f"{name}.bias": np.zeros(shape[0], np.float32) for name, shape in layers.items()}
    tensors["hidden1.weight"][:8] = rng.normal(0, 0.05, (8, 784))
    tensors["hidden2.weight"][:12, :8] = rng.normal(0, 0.5, (12, 8))
    tensors["output.weight"][:, :12] = rng.normal(0, 0.3, (10, 12))
    return tensors


def _descendants(parent: int) -> list[int]:
    children = subprocess.run(["ps", "-o", "pid=", "--ppid", str(parent)], capture_output=True, text=True, check=False)
    return [each for pid in map(int, children.stdout.split()) for each in (pid, *_descendants(pid))]


def strip_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry


if __name__ == "__main__":
    Recorder(Path(sys.argv[1]).absolute()).record()
