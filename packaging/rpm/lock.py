"""Writes core-3.11.lock and trainer-3.11.lock, which pin the packages that the RPMs bundle by version and SHA-256.

Versions come from constraints.txt, except PyTorch's. build-3.11.lock pins the tools that build the packages without
wheels.

Usage: python packaging/rpm/lock.py [--python 3.12]   (``make lock`` calls it)
"""

import argparse
import json
import re
import shutil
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
"""Platform tags compatible with RHEL 8's glibc 2.28. By default, pip would use the build host's glibc."""
TRAINER_ONLY = {"dp-accounting", "pillow", "pyarrow", "python-calamine", "scipy", "torch", "torchvision", "xlsxwriter"}
"""Dependencies that the daemon and most commands don't need."""
TRAINER_EXTRAS = ("onnx", "reports")
"""The extras that the trainer's package includes, because pip can't add them to an installed node."""
RAFTOS = "raftos==0.2.6"
"""The optional consensus engine. It pins obsolete dependencies that the node does not use, so they are left out."""
CPU_INDEX = "https://download.pytorch.org/whl/cpu"
"""PyTorch's own index. PyPI has only the CUDA build, which pulls in 3 GB of other packages."""
PYTORCH = ("torch==2.13.0", "torchvision==0.28.0")
"""The releases that the RPMs bundle. Changing them needs access to ``CPU_INDEX``, for the checksums."""
OLDEST_PYTHON = "python3.11"
"""pip chooses the releases for this interpreter, so that the RPMs for each Python bundle the same ones."""


def main() -> None:
    """Resolve the dependencies with pip and write the lock files."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--python", default="3.11", choices=("3.11", "3.12"), help="target version (default: 3.11)")
    python = parser.parse_args().python
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    dependencies = {re.split(r"[^\w-]", each)[0]: each for each in project["dependencies"]}
    # The extra only guides pip in a user's environment, so the packages don't bundle it.
    dependencies["torch"] = dependencies["torch"].replace("[opt-einsum]", "")
    core = _lock_lines(python, (dependencies[name] for name in dependencies.keys() - TRAINER_ONLY))
    core |= {_lock_line(item) for item in _resolve("--no-deps", RAFTOS)}
    _write("core", python, core)
    build = _lock_lines(python, ["setuptools"])
    _write("build", python, build)
    requirements = list(dependencies.values())
    for extra in TRAINER_EXTRAS:
        requirements += project["optional-dependencies"][extra]
    everything = _lock_lines(python, requirements)
    _write("trainer", python, everything - core - build)


def _write(part: str, python: str, lines: set[str]) -> None:
    lock = HERE / f"{part}-{python}.lock"
    head = f"# For glibc 2.28 and Python {python}. `make lock` writes this file."
    lock.write_text("\n".join([head, *sorted(lines, key=str.lower), ""]))
    print(f"{lock.relative_to(ROOT)}: {len(lines)} packages")


def _lock_lines(python: str, requirements: Iterable[str]) -> set[str]:
    """Return the lock file lines for these requirements and their transitive dependencies."""
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    constraints = [line for line in lines if not line.startswith(("torch==", "torchvision=="))]
    with tempfile.NamedTemporaryFile("w") as file:
        print(*constraints, *PYTORCH, sep="\n", file=file, flush=True)
        needed = _resolve("--constraint", file.name, *requirements)

    pins = [f"{item['name']}=={item['version']}" for item in needed]
    pytorch = [pin for pin in pins if pin in PYTORCH]
    # Resolve PyTorch separately: its index also hosts other packages, which must come from PyPI.
    others = _resolve_wheels(python, [pin for pin in pins if pin not in pytorch])
    return {_lock_line(item) for item in others} | {_pytorch_lock_line(python, pin) for pin in pytorch}


def _pytorch_lock_line(python: str, pin: str) -> str:
    """Return the line of a package whose CPU build is on PyTorch's own index."""
    # Published wheels are immutable, so that index is needed only when the version changes.
    for line in (HERE / f"trainer-{python}.lock").read_text().splitlines():
        if line.partition(" ")[0] == pin:
            return line

    [cpu_build] = _resolve_wheels(python, [f"{pin}+cpu"])
    if cpu_build["name"] == "torch":
        return _lock_line(cpu_build)
    # A build that can't reach that index takes PyPI's torchvision, without its compiled operators.
    [fallback] = _resolve_wheels(python, [pin.replace("==", "===")])
    return f"{_lock_line(cpu_build)} --hash=sha256:{fallback['sha256']}"


def _resolve_wheels(python: str, pins: list[str]) -> list[dict[str, str]]:
    """Resolve exactly these packages, for RHEL 8."""
    platforms = [option for platform in PLATFORMS for option in ("--platform", platform)]
    with tempfile.TemporaryDirectory() as unused:
        return _resolve("--no-deps", "--python-version", python, "--target", unused, *platforms, *pins)


def _lock_line(item: dict[str, str]) -> str:
    return f"{item['name']}=={item['version']} --hash=sha256:{item['sha256']}"


def _resolve(*arguments: str | Path) -> list[dict[str, str]]:
    """Return the name, version and SHA-256 of each package that pip would install, using the CPU build of PyTorch."""
    pip = [sys.executable, "-m", "pip", "--python", shutil.which(OLDEST_PYTHON) or OLDEST_PYTHON]
    command = [*pip, "install", "--quiet", "--dry-run", "--ignore-installed", "--report", "-"]
    if any(re.match(r"torch\b|torchvision==.*\+cpu", str(each)) for each in arguments):
        # With the default five retries, an unreachable index would cost several seconds per package.
        command += ["--extra-index-url", CPU_INDEX, "--retries", "1"]
    report = subprocess.run([*command, *map(str, arguments)], check=True, stdout=subprocess.PIPE)
    items: list[dict[str, Any]] = json.loads(report.stdout)["install"]
    if any(item["metadata"]["name"] == "torch" and not item["metadata"]["version"].endswith("+cpu") for item in items):
        sys.exit(f"lock.py: pip found no CPU build of PyTorch; is {CPU_INDEX} reachable?")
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
