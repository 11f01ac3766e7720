"""Writes core-3.11.lock and trainer-3.11.lock: what p2pfl-node-core and p2pfl-trainer bundle, by version and SHA-256.

The versions are those of constraints.txt. build-3.11.lock has what builds the two packages that come as source.

Usage: python packaging/rpm/lock.py [--python 3.12]   (``make lock`` calls it)
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
ROOT = HERE.parent.parent
PLATFORMS = [f"manylinux_2_{minor}_x86_64" for minor in (28, 27, 26, 24, 17, 12, 5)]
PLATFORMS += [f"manylinux{old}_x86_64" for old in ("2014", "2010", "1")]
"""All that runs on RHEL 8's glibc 2.28; pip would choose for the glibc of the machine that it runs on."""
ONLY_TRAINER = {"dp-accounting", "pyarrow", "scipy", "torch"}
"""Dependencies that the daemon and most commands do without."""
NOT_BUNDLED = {"torchvision"}
"""Nothing in the packages needs it, and the image decoders that it brings need security fixes all the time."""
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
"""PyTorch's own index. The usual one has only the build for CUDA, which needs 3 GB of other packages."""


def main() -> None:
    """Ask pip what it would install, and write that down."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--python", default="3.11", choices=("3.11", "3.12"), help="for which Python (default: 3.11)")
    python = parser.parse_args().python
    listed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    dependencies = {re.split(r"[^\w-]", each)[0]: each for each in listed}
    core = _locked(python, (dependencies[name] for name in dependencies.keys() - ONLY_TRAINER - NOT_BUNDLED))
    _write("core", python, core)
    build = _locked(python, ["setuptools"])
    _write("build", python, build)
    everything = _locked(python, (dependencies[name] for name in dependencies.keys() - NOT_BUNDLED))
    _write("trainer", python, everything - core - build)


def _write(part: str, python: str, lines: set[str]) -> None:
    lock = HERE / f"{part}-{python}.lock"
    head = f"# For glibc 2.28 and Python {python}. `make lock` writes this file."
    lock.write_text("\n".join([head, *sorted(lines, key=str.lower), ""]))
    print(f"{lock.relative_to(ROOT)}: {len(lines)} packages")


def _locked(python: str, requirements: Iterable[str]) -> set[str]:
    """Return the lines of a lock file for these requirements and all that they need."""
    needed = _resolve("--constraint", ROOT / "constraints.txt", *requirements)
    names = [f"{item['name']}=={item['version']}" for item in needed]
    platforms = [option for platform in PLATFORMS for option in ("--platform", platform)]
    pytorch = [name for name in names if name.startswith("torch==")]
    # A published wheel never changes, so PyTorch's index is needed only for another version.
    lock = HERE / f"trainer-{python}.lock"
    kept = {line for line in lock.read_text().splitlines() if line.partition(" ")[0] in pytorch}
    found = []
    # Apart: PyTorch's index has other packages, too, and what is bundled of them is to come from the usual one.
    for wanted in filter(None, ([] if kept else pytorch, [name for name in names if name not in pytorch])):
        with tempfile.TemporaryDirectory() as unused:
            found += _resolve("--no-deps", "--python-version", python, "--target", unused, *platforms, *wanted)
    return kept | {f"{item['name']}=={item['version']} --hash=sha256:{item['sha256']}" for item in found}


def _resolve(*arguments: str | Path) -> list[dict[str, str]]:
    """Return name, version and SHA-256 of what pip would install; of PyTorch, its build for the CPU."""
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--dry-run", "--ignore-installed", "--report", "-"]
    if any(str(each).startswith("torch") for each in arguments):
        # With the usual five retries, an index that can't be reached would take some seconds for each package.
        command += ["--extra-index-url", CPU_INDEX, "--retries", "1"]
    report = subprocess.run([*command, *map(str, arguments)], check=True, stdout=subprocess.PIPE)
    items: list[dict[str, Any]] = json.loads(report.stdout)["install"]
    if any(item["metadata"]["name"] == "torch" and not item["metadata"]["version"].endswith("+cpu") for item in items):
        sys.exit(f"lock.py: pip found no PyTorch for the CPU; is {CPU_INDEX} within reach?")
    return [
        {
            "name": item["metadata"]["name"],
            "version": item["metadata"]["version"].partition("+")[0],
            "sha256": item["download_info"]["archive_info"]["hashes"]["sha256"],
        }
        for item in items
    ]


if __name__ == "__main__":
    main()
