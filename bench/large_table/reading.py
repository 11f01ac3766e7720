"""Compares the releases' reading with PyArrow's, each step in a new process."""

import json
import statistics
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from appliance.common.errors import OperatorError
from bench.large_table.step import RESULT
from bench.mixed_table import LABEL, write_table
from bench.peers.programs import Programs
from bench.real_cluster import RealCluster
from bench.releases import Release

_ARROW_READS = 3


def compare(releases: Mapping[str, Release], rows: int, root: Path) -> dict[str, dict[str, float]]:
    write_table(root / "large.csv", rows)
    write_table(root / "small.csv", rows // 10)
    write_table(root / "german.csv", rows // 10, german=True)

    report = {}
    for name, release in releases.items():
        (root / name).mkdir()
        report[name] = _measure(Programs(root / name), release, root)
    return report


def _measure(programs: Programs, release: Release, root: Path) -> dict[str, float]:
    small = root / "small.csv"
    large = root / "large.csv"
    RealCluster(programs, release, nodes=1).create(f"--data=table:{small}")
    step = partial(_run_step, programs, release)

    small_read_s = statistics.median(step("arrow", small)["cpu_s"] for _ in range(_ARROW_READS))
    drafting = step("study", "new", "risk", f"--label={LABEL}", "--model=trees")
    publishing = step("data", "publish", "table", "--yes")
    plain = step("load", small)
    german = step("load", root / "german.csv")

    large_read_s = statistics.median(step("arrow", large)["cpu_s"] for _ in range(_ARROW_READS))
    first = step("load", large)
    second = step("load", large)
    return {
        "load": first["cpu_s"] / large_read_s,
        "second_load": second["cpu_s"] / large_read_s,
        "german": german["cpu_s"] / plain["cpu_s"],
        "publish": publishing["cpu_s"] / small_read_s,
        "new": drafting["cpu_s"] / small_read_s,
        "gb": first["gb"],
        "peak_gb": first["peak_gb"],
    }


def _run_step(programs: Programs, release: Release, *arguments: str | Path) -> dict[str, float]:
    command = [release.python, "-m", "bench.large_table.step", *map(str, arguments)]
    programs.run("step", *command, PYTHONPATH=release.python_path)
    if failure := programs.failure():
        raise OperatorError(failure)
    figures: dict[str, float] = json.loads((programs.directory / RESULT).read_text())
    return figures
