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
from bench.results.parts import PARTS, Part

QUIET_LOAD = 0.5


def main() -> None:
    """Run the command line."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.results", description=bench.results.__doc__, formatter_class=raw)
    parser.add_argument("data", type=Path, nargs="?", help="a directory that contains MNIST/raw")
    parser.add_argument("--only", nargs="+", choices=PARTS, metavar="NAME", help=f"any of: {', '.join(PARTS)}")
    parser.add_argument("--write", action="store_true", help="regenerate the tables without running benchmarks")
    arguments = parser.parse_args()
    isolation.exit_when_terminated()
    if arguments.write:
        pages.write(store.load())
        return
    if arguments.data is None or not (arguments.data / "MNIST" / "raw").is_dir():
        parser.error("DATA must be a directory that contains MNIST/raw")
    if (load := os.getloadavg()[0]) > QUIET_LOAD:
        say(f"this machine is not idle (load {load:.1f}): timings will be too high")
    chosen = arguments.only or [name for name, part in PARTS.items() if not part.by_name_only]
    failed = [name for name in chosen if not measure(name, PARTS[name], arguments.data.absolute())]
    pages.write(store.load())
    if failed:
        sys.exit(f"failed benchmarks: {', '.join(failed)}")


def measure(name: str, part: Part, data: Path) -> bool:
    """Run a benchmark and save its results; return whether it succeeded."""
    say(f"{name}: {part.command}")
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "out")
        with subprocess.Popen(command(part.command, data, out), cwd=store.ROOT, stdout=subprocess.PIPE) as process:
            try:
                printed, _ = process.communicate()
            except SystemExit:  # Ctrl-C reaches the child directly; either way, it stops its nodes before it exits
                process.terminate()
                raise
        if process.returncode != 0:
            say(f"{name}: exited with code {process.returncode}")
            return False
        figures = part.read(answer(out, printed))
    rounded = {key: [float(f"{value:.5g}") for value in values] for key, values in figures.items()}
    shown = part.command.removesuffix(" --out OUT")
    store.save(store.load() | {name: store.Measured(shown, store.this_machine(), rounded)})
    say(f"{name}: measured in {time.monotonic() - began:.0f} s")
    return True


def command(typed: str, data: Path, out: Path) -> list[str]:
    """Convert a command template to an argument list for this installation, substituting DATA and OUT."""
    programs = {"python": [sys.executable], "p2pfl-node": [sys.executable, "-m", "appliance.cli.main"]}
    program, *words = shlex.split(typed)
    return [*programs[program], *(word.replace("DATA", str(data)).replace("OUT", str(out)) for word in words)]


def answer(out: Path, printed: bytes) -> Any:
    """Parse a benchmark's JSON output: from the file or directory ``out`` if there is any, else from ``stdout``."""
    files = [out] if out.is_file() else list(out.glob("*.json"))
    return json.loads(files[0].read_bytes() if files else printed)


def say(line: str) -> None:
    """Print a progress line to stderr."""
    print(line, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
