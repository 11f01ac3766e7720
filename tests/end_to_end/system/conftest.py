"""The five guests that all system tests share. Each test starts from the state that the previous one left."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.system import repository
from tests.end_to_end.system.cluster import Cluster
from tests.end_to_end.system.control import Control
from tests.end_to_end.system.guests import CACHE, Lab, sh

ORDER = (
    "test_founding",
    "test_packages",
    "test_trainer",
    "test_commands",
    "test_confinement",
    "test_analyst",
    "test_port_443",
    "test_own_anchor",
    "test_large_model",
    "test_provisioning",
    "test_failures",
    "test_operations",
    "test_other_clusters",
    "test_prepared_study",
    "test_selinux",
)
MIN_RAM_FOR_TMPFS = 15 * 2**30
"""With this much RAM, the guests' disks go on a tmpfs: they hold 5 GB, which takes a minute to delete from disk."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the system tests under ``make test-system``, and skip them otherwise."""
    if os.environ.get("P2PFL_SYSTEM_TESTS") == "1":
        items.sort(key=lambda item: ORDER.index(item.path.stem))
        return
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.skip(reason="needs root and guests of its own: make test-system"))


@pytest.fixture(scope="session")
def disks() -> Iterator[Path]:
    """A folder for the guests' disks. Not in /tmp: an overlay's upper folder may not be on another overlay."""
    folder = CACHE / "disks"
    sh("rm", "-rf", folder)
    folder.mkdir(parents=True)
    if os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >= MIN_RAM_FOR_TMPFS:
        sh("mount", "-t", "tmpfs", "disks", folder)
        yield folder  # The disks are gone with this run's mount namespace.
    else:
        yield folder
        sh("rm", "-rf", folder)


@pytest.fixture(scope="session")
def lab(disks: Path) -> Iterator[Lab]:
    """Five booted guests, and the repository that they reach."""
    lab = Lab(CACHE / "rootfs", disks)
    # The full-disk test needs a small file system, separate from the host's.
    small = small_disk(disks)
    lab.guests[4].binds = [f"--bind={small}:/var/lib/p2pfl-node"]
    try:
        system = (CACHE / "rootfs/etc/os-release").read_text().split('"')[-2]
        print(f"\nfive guests are up after {lab.up():.1f} s: {system}")
        with repository.served(CACHE / "repository"):
            yield lab
    finally:
        lab.down()
        sh("umount", small)


def small_disk(disks: Path) -> Path:
    """Make a file system of 96 MB, and return where it is mounted (in this run's own mount namespace)."""
    image, mount_point = disks / "small.img", disks / "small"
    mount_point.mkdir()
    sh("truncate", "--size", "96M", image)
    sh("mkfs.ext4", "-q", image)
    sh("mount", "-o", "loop", image, mount_point)
    return mount_point


@pytest.fixture(scope="session")
def cluster(lab: Lab) -> Cluster:
    """The appliance on the guests."""
    return Cluster(lab.guests)


@pytest.fixture(scope="session")
def control(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Control:
    """The machine that the playbooks run on."""
    return Control(lab.guests, tmp_path_factory.mktemp("control"))
