"""Runs the selected benchmarks, saves the results, and updates the documentation."""

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import bench.results
from bench import isolation
from bench.results import pages, store
from bench.results.parts import BENCHMARKS, Benchmark

MAX_IDLE_LOAD = 0.5


def main() -> None:
    """Run the command line."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.results", description=bench.results.__doc__, formatter_class=raw)
    parser.add_argument("data", type=Path, nargs="?", help="a directory that contains MNIST/raw")
    parser.add_argument(
        "--only", nargs="+", choices=BENCHMARKS, metavar="NAME", help=f"any of: {', '.join(BENCHMARKS)}"
    )
    parser.add_argument("--write", action="store_true", help="regenerate the tables without running benchmarks")
    arguments = parser.parse_args()
    isolation.exit_on_sigterm()
    if arguments.write:
        pages.write(store.load())
        return
    selected = arguments.only or [name for name, benchmark in BENCHMARKS.items() if not benchmark.opt_in]
    needs_data = any("DATA" in BENCHMARKS[name].command for name in selected)
    if needs_data and (arguments.data is None or not (arguments.data / "MNIST" / "raw").is_dir()):
        parser.error("DATA must be a directory that contains MNIST/raw")
    if (load := os.getloadavg()[0]) > MAX_IDLE_LOAD:
        log_progress(f"this machine is not idle (load {load:.1f}): timings will be too high")
    data = (arguments.data or Path()).absolute()
    failed = [name for name in selected if not run_benchmark(name, BENCHMARKS[name], data)]
    pages.write(store.load())
    if failed:
        sys.exit(f"failed benchmarks: {', '.join(failed)}")


def run_benchmark(name: str, benchmark: Benchmark, data: Path) -> bool:
    """Run a benchmark and save its results; return whether it succeeded."""
    log_progress(f"{name}: {benchmark.command}")
    start = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory, "out")
        with subprocess.Popen(
            build_command(benchmark.command, data, out), cwd=store.ROOT, stdout=subprocess.PIPE
        ) as process:
            try:
                stdout, _ = process.communicate()
            except SystemExit:  # Ctrl-C reaches the child directly; either way, it stops its nodes before it exits
                process.terminate()
                raise
        if process.returncode != 0:
            log_progress(f"{name}: exited with code {process.returncode}")
            return False
        results = benchmark.extract(read_output(out, stdout))
    rounded = {key: [float(f"{value:.5g}") for value in values] for key, values in results.items()}
    displayed_command = benchmark.command.removesuffix(" --out OUT")
    store.save(store.load() | {name: store.Measurement(displayed_command, store.describe_machine(), rounded)})
    log_progress(f"{name}: measured in {time.monotonic() - start:.0f} s")
    return True


def build_command(template: str, data: Path, out: Path) -> list[str]:
    """Convert a command template to an argument list for this installation, substituting DATA and OUT."""
    programs = {"python": [sys.executable], "p2pfl-node": [sys.executable, "-m", "appliance.cli.main"]}
    program, *args = shlex.split(template)
    return [*programs[program], *(arg.replace("DATA", str(data)).replace("OUT", str(out)) for arg in args)]


def read_output(out: Path, stdout: bytes) -> Any:
    """Parse a benchmark's JSON output: from the file or directory ``out`` if there is any, else from ``stdout``."""
    files = [out] if out.is_file() else list(out.glob("*.json"))
    return json.loads(files[0].read_bytes() if files else stdout)


def log_progress(line: str) -> None:
    """Print a progress line to stderr."""
    print(line, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
