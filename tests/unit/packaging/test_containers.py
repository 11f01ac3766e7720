"""Container isolation: the node has the keys and the network, and the trainer has the data
(docs/operations/containers.md).
"""

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "packaging/container"
SERVICES: dict[str, dict[str, Any]] = yaml.safe_load((FOLDER / "compose.yaml").read_text())["services"]
BUILD = (FOLDER / "Containerfile").read_text()
CONFIGURATION = "/etc/p2pfl-node"
DATA = "/var/lib/p2pfl-trainer"


def _mounts(service: str) -> dict[str, tuple[str, bool]]:
    """Return each mount's source and whether it is writable, by mount point."""
    parts = [volume.split(":") for volume in SERVICES[service]["volumes"]]
    return {mount_point: (source, "ro" not in "".join(options).split(",")) for source, mount_point, *options in parts}


def test_the_trainer_has_the_data_and_the_configuration_directory_but_no_network() -> None:
    assert SERVICES["trainer"]["network_mode"] == "none"
    assert _mounts("trainer") == {
        CONFIGURATION: ("./config", False),
        "/var/lib/p2pfl-node/site": ("socket", False),
        DATA: ("./data", True),
    }


def test_the_trainer_does_not_run_as_the_owner_of_the_keys() -> None:
    user_ids = dict(re.findall(r"echo '([\w-]+):x:(\d+):.*/etc/passwd", BUILD))
    assert user_ids == {"p2pfl-node": "7000", "p2pfl-trainer": "7001"}
    assert not SERVICES["trainer"].keys() & {"user", "cap_add", "privileged"}


def test_the_node_has_no_data_and_cannot_write_approvals() -> None:
    mounts = _mounts("node")
    assert mounts[CONFIGURATION] == ("./config", False)
    assert {source for source, _ in mounts.values()} == {"./config", "state", "socket"}


def test_the_trainer_has_shared_memory_for_loader_workers() -> None:
    assert SERVICES["trainer"]["shm_size"].endswith("gb")


def test_only_the_node_has_a_network() -> None:
    assert {name for name, service in SERVICES.items() if service["network_mode"] != "none"} == {"node"}


@pytest.mark.parametrize("service", SERVICES)
def test_each_container_is_hardened(service: str) -> None:
    settings = SERVICES[service]
    assert settings["read_only"]
    assert settings["cap_drop"] == ["ALL"]
    assert "no-new-privileges" in settings["security_opt"]
    target = settings["image"].removeprefix("localhost/p2pfl-")
    stage = re.split(r"^FROM .* AS ", BUILD, flags=re.MULTILINE)
    (target_stage,) = (text for text in stage if text.startswith(f"{target}\n"))
    assert re.findall(r"^USER (.*)$", target_stage, re.MULTILINE) == [f"p2pfl-{target}"]


def test_build_context_includes_all_project_packages() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    patterns = (ROOT / ".dockerignore").read_text().splitlines()
    for package in project["tool"]["setuptools"]["packages"]["find"]["include"]:
        assert f"!{package.removesuffix('*')}" in patterns
