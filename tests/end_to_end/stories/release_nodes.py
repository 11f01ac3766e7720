"""Node processes that run either a released version or this checkout, for the upgrade tests."""

import csv
import json
import os
import random
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.sdk.client import NodeApi
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories import HIDDEN_LIBRARIES

WITHIN_S = 120.0
"""Generous: each step takes seconds, but other tests may run in parallel."""
COMPARED_FIELDS = ("version", "round", "digest", "base", "updates", "samples")


class Node:
    """A node's directory and its process, which can run any of the given versions.

    Args:
        code: the source directory of each version.
    """

    def __init__(self, folder: Path, code: Mapping[str, Path]) -> None:
        self.folder = folder
        self.log = folder.with_suffix(".log")
        self._code = code
        self._version = next(iter(code))
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, version: str, *options: str) -> None:
        self._version = version
        self._process = spawn("run", *options, code=self._code[version], file=self.file, log=self.log)
        status = until(lambda: self.get("/v1/status"), f"{self.folder.name} responds", within_s=WITHIN_S)
        assert status["version"] == version

    def stop(self) -> None:
        assert self._process is not None
        self._process.terminate()
        assert self._process.wait(WITHIN_S) == 0

    def close(self) -> None:
        """End the node and its trainer, also after a failure."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(WITHIN_S)
        finally:
            self._process.kill()

    @property
    def file(self) -> Path:
        return self.folder / "node.toml"

    def check_output(self, *args: str | Path) -> str:
        """Run a command on this node, assert that it succeeds, and return its output."""
        return check_output(*args, code=self._code[self._version], file=self.file)

    def run(self, *args: str | Path) -> "subprocess.CompletedProcess[str]":
        """Run a command on this node that may fail."""
        return run(*args, code=self._code[self._version], file=self.file)

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def get(self, path: str) -> Any:
        """Return the operator API's JSON response, or None if the request fails."""
        try:
            return json.loads(NodeApi(self.folder / "state").get(path))
        except OperatorError:
            return None

    @property
    def leader(self) -> NodeName | None:
        status: dict[str, Any] = self.get("/v1/status") or {}
        return status.get("leader")

    @property
    def lineage(self) -> list[dict[str, Any]]:
        return [{key: model[key] for key in COMPARED_FIELDS} for model in self.get("/v1/lineage?study=loans") or []]


def environment(code: Path, file: Path | None = None) -> dict[str, str]:
    """Return an environment that imports from ``code``, not from the installed package or the working directory."""
    config = {} if file is None else {"P2PFL_CONFIG": str(file)}
    return {**os.environ, **config, "PYTHONPATH": f"{code}:{HIDDEN_LIBRARIES}", "PYTHONSAFEPATH": "1"}


def command(*args: str | Path) -> list[str]:
    return [sys.executable, "-m", "appliance.cli.main", *map(str, args)]


def spawn(*args: str | Path, code: Path, file: Path | None = None, log: Path) -> "subprocess.Popen[bytes]":
    with log.open("ab") as out:
        return subprocess.Popen(
            command(*args), env=environment(code, file), stdin=subprocess.DEVNULL, stdout=out, stderr=out
        )


def run(*args: str | Path, code: Path, file: Path | None = None) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(command(*args), env=environment(code, file), capture_output=True, text=True, check=False)


def check_output(*args: str | Path, code: Path, file: Path | None = None) -> str:
    result = run(*args, code=code, file=file)
    assert not result.returncode, f"{args}: {result.stderr}"
    return result.stdout


def in_parallel(nodes: Sequence[Node], action: Callable[[Node], object]) -> None:
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(action, nodes))


def prepare_site(node: Node, rng: random.Random) -> None:
    """Give a site a table, and make it require approval of studies."""
    with (node.folder / "loans.csv").open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["income", "debt", "repaid"])
        for _ in range(200):
            income, debt = rng.gauss(40, 15), rng.expovariate(1 / 20)
            table.writerow([f"{income:.1f}", f"{debt:.1f}", "yes" if income - debt > 15 else "no"])
    text = node.file.read_text()
    for old, new in (('accept = "all"', 'accept = "ask"'), ('first = "study.toml"\n', "")):
        assert old in text
        text = text.replace(old, new)
    node.file.write_text(
        f'{text}\n[data.loans]\nsource = "table"\npath = "loans.csv"\n[envelopes]\nrsa_bits = 2048\npool = 4\n'
    )
