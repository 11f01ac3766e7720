"""pip installs a node, or a client without PyTorch, outside any checkout: from a wheel and from a git URL.

Each virtual environment is new. It reuses the packages of the repository's environment, so nothing is downloaded.
"""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.demo_helpers import find_processes
from tests.unit.site.server import Node

ROOT = Path(__file__).parents[3]
CLIENT = "packaging/client"
INSTALLED = Path(sysconfig.get_path("purelib"))
PIP = [sys.executable, "-m", "pip", "--quiet"]
OFFLINE = ["--no-index", "--no-build-isolation"]
TRAINING_SCRIPT = """
from p2pfl_node import Counts, Node, NodeGoneError, OperatorError, RoundOverError, Site, Work

with Site() as site:
    work = next(site.work())
    work.submit({name: tensor + 1 for name, tensor in work.weights.items()}, samples=600, counts=Counts.none(0))
"""


def run(*command: str | Path, cwd: Path, **environment: str) -> str:
    """Run a command, assert that it succeeds, and return its output."""
    result = subprocess.run(
        command, cwd=cwd, env={**os.environ, **environment}, capture_output=True, text=True, timeout=170, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture
def address(tmp_path: Path) -> str:
    """A git URL of this checkout's files, including uncommitted changes."""
    sources = tmp_path / "sources"
    sources.mkdir()
    for name in ("appliance", "p2pfl_node", CLIENT):
        shutil.copytree(
            ROOT / name, sources / name, ignore=shutil.ignore_patterns("__pycache__", "build", "*.egg-info")
        )
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, sources)
    git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.org")
    for command in (("init", "--quiet"), ("add", "."), ("commit", "--quiet", "--message", "All")):
        run(*git, *command, cwd=sources)
    return f"git+file://{sources}"


@pytest.fixture
def empty(tmp_path: Path) -> Path:
    folder = tmp_path / "empty"
    folder.mkdir()
    return folder


def environment(folder: Path, borrowed: Path) -> Path:
    """Make a virtual environment that also has the packages of another folder; return its Python."""
    venv.create(folder, symlinks=True)
    python = folder / "bin/python"
    packages = run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=folder).strip()
    (Path(packages) / "borrowed.pth").write_text(f"{borrowed}\n")
    return python


def check_demo(command: Path, folder: Path, cwd: Path) -> None:
    """Check that the demo, the README's first command, kills the leader, prints both tables and leaves no process."""
    path = f"{command.parent}:{os.environ['PATH']}"
    output = run(command, "demo", "--nodes", "3", "--rounds", "5", "--keep", folder, cwd=cwd, PATH=path)
    for expected in ("kill -9", "nothing is lost", "is asked to resign", "Table I:", "Table II:", "the same models"):
        assert expected in " ".join(output.split())
    assert output.splitlines()[-1].endswith(":  p2pfl-node demo --stay")
    assert "\x1b" not in output, "escape sequences are only for terminals"
    assert max(len(line) for line in output.splitlines()) <= 80
    until(lambda: not find_processes(folder), "all processes exit", within_s=2)


@pytest.mark.release
@pytest.mark.parametrize("form", ["wheel", "git"])
def test_pip_installs_working_node(form: str, address: str, tmp_path: Path, empty: Path) -> None:
    python = environment(tmp_path / "new", INSTALLED)
    requirement = address
    if form == "wheel":
        run(*PIP, "wheel", *OFFLINE, "--no-deps", "--wheel-dir", tmp_path, address, cwd=empty)
        requirement = str(next(tmp_path.glob("*.whl")))
    # --ignore-installed: the reused packages include the repository's own installation.
    run(*PIP, "--python", python, "install", *OFFLINE, "--no-deps", "--ignore-installed", requirement, cwd=empty)
    module_paths = run(
        python, "-c", "import appliance, p2pfl_node as p; print(appliance.__file__, p.__file__)", cwd=empty
    )
    assert all(Path(home).is_relative_to(tmp_path / "new") for home in module_paths.split())
    command = python.with_name("p2pfl-node")
    if form == "wheel":
        check_demo(command, tmp_path / "kept", cwd=empty)
    else:  # pip has built the same wheel
        assert "p2pfl-node, version" in run(command, "--version", cwd=empty)


@pytest.mark.release
def test_pip_installs_client_that_trains_without_pytorch(address: str, tmp_path: Path, empty: Path) -> None:
    """Only the client's declared dependencies and its build backend are available."""
    project = tomllib.loads((ROOT / CLIENT / "pyproject.toml").read_text())["project"]
    available = tmp_path / "offered"
    available.mkdir()
    for name in ("setuptools", *(re.split(r"[^\w-]", each)[0] for each in project["dependencies"])):
        for top in {Path(file).parts[0] for file in importlib.metadata.files(name) or ()} - {".."}:
            (available / top).symlink_to(INSTALLED / top)
    python = environment(tmp_path / "new", available)
    run(*PIP, "--python", python, "install", *OFFLINE, f"{address}#subdirectory={CLIENT}", cwd=empty)
    with Node(tmp_path) as node:
        base = node.models.put(safetensors.numpy.save({"weight": np.ones((3, 4), np.float32)}))
        assignment = node.assign(WorkOrder("train", 7, base, Study(name="digits")))
        run(python, "-c", TRAINING_SCRIPT, cwd=empty, P2PFL_SITE=str(node.socket))
        done = node.wait_for_result(assignment)
    assert done is not None
    assert done.samples == 600
    trained = safetensors.numpy.load(node.updates.weights.require(done.digest, "the update"))
    assert trained["weight"].tolist() == [[2.0] * 4] * 3
