"""Runs a script, by itself or in a simulation, and keeps finished runs so that an interrupted benchmark resumes."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

PROGRAMS = Path(__file__).with_name("programs")
NODE = (sys.executable, "-m", "appliance.cli.main")


def run(command: Sequence[str | Path], directory: Path, variables: Mapping[str, str] | None = None) -> str:
    """Run a command with one thread, and return its output. Exit with its error if it fails."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", **(variables or {})}
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{result.stderr}")
    return result.stdout


def train_pooled(script: Path, data: Path, arguments: Sequence[str]) -> dict[str, float]:
    """Run a script outside a study, and return the metrics that it prints last."""
    output = run([sys.executable, script, *arguments], data.parent, {"P2PFL_DATA": str(data)})
    return json.loads(output.splitlines()[-1])


def simulate(file: Path, sites: Sequence[Path], options: Sequence[str]) -> list[dict[str, Any]]:
    """Simulate a script or a study file, and return each site's results."""
    data = [f"--data={site}" for site in sites]
    output = run([*NODE, "simulate", file, *data, "--json", *options], sites[0].parent)
    return json.loads(output)["sites"]


def cached(file: Path, compute: Callable[[], Any]) -> Any:
    """Return the result in a file. If there is none, compute it and write it first."""
    if not file.exists():
        start = time.monotonic()
        content = json.dumps(compute())
        file.parent.mkdir(parents=True, exist_ok=True)
        partial = file.with_suffix(".partial")
        partial.write_text(content)
        partial.replace(file)
        print(f"{file.stem}: {time.monotonic() - start:.0f} s", file=sys.stderr, flush=True)
    return json.loads(file.read_text())
