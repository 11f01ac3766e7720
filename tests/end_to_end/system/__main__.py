"""``make test-system``: checks the host's prerequisites, then runs the system tests in isolation.

The tests run in their own network, mount and PID namespaces. When the last process exits, for any reason, the kernel
removes the bridge, the mounts and the guests. Only the cgroups remain, and this module removes them.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from tests.end_to_end.system import control, image, lora, repository, selinux_guest
from tests.end_to_end.system.guests import CACHE, CGROUPS, remove_cgroups

ROOT = Path(__file__).parents[3]
TOOLS = ("systemd-nspawn", "mmdebstrap", "rpmbuild", "createrepo_c", "gpg", "nft", "ip", "unshare", "checkmodule")
SELINUX_TOOLS = ("qemu-system-x86_64", "setfiles")
PACKAGES = Path(__file__).with_name("packages.txt")
EXIT_SKIPPED = 77
"""The exit status for a skipped test suite, by GNU convention."""
NAMESPACES = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
PROBE = """\
rm -rf trial
mkdir -p trial/lower trial/upper trial/work trial/root trial/small
trap 'umount trial/root trial/small 2>/dev/null || true; rm -rf trial' EXIT
mount -t overlay overlay -o lowerdir=trial/lower,upperdir=trial/upper,workdir=trial/work trial/root
truncate --size 8M trial/small.img
mkfs.ext4 -q trial/small.img
mount -o loop trial/small.img trial/small
ip link add trial0 type bridge
ip link add trial1 type veth peer name trial2
ip link set trial1 master trial0
nft add table bridge trial
nft add table inet trial
"""
"""Probes the kernel features that the guests need, so that an unsuitable host fails early."""


def main() -> int:
    """Run the system tests. Return pytest's exit status, or 77 if the host can't run them."""
    parser = argparse.ArgumentParser(epilog="Other options go to pytest.", allow_abbrev=False)
    parser.add_argument("--smoke", action="store_true", help="only build, install, provision and kill the leader")
    parser.add_argument("--selinux", action="store_true", help="only run the emulated guest with SELinux enforcing")
    parser.add_argument("--setup-only", action="store_true", help="only build the guests' image and Ansible")
    args, pytest_args = parser.parse_known_args()
    # Treat SIGTERM like Ctrl-C: killing the run below also removes its namespaces and guests.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if problem := _missing_prerequisite():
        print(f"test-system: {problem}", file=sys.stderr)
        return EXIT_SKIPPED
    if args.selinux and not all(map(shutil.which, SELINUX_TOOLS)):
        print("test-selinux: on Debian 12, run: apt-get install qemu-system-x86 policycoreutils", file=sys.stderr)
        return EXIT_SKIPPED
    if args.setup_only:
        image.build(CACHE)
        control.build()
        return 0

    if args.selinux:
        _build(_selinux_parts())
        selinux_guest.build_disk(selinux_guest.FOLDER, CACHE / "rpms")
        marks = "selinux"
    elif args.smoke:
        _build(_smoke_parts())
        marks = "smoke"
    else:
        _build(_all_parts())
        marks = "not selinux"
    options = ["-v", "-s", "--exitfirst", "--timeout", "900", "-m", marks, str(Path(__file__).parent), *pytest_args]
    tests = [sys.executable, "-m", "pytest", *options]
    try:
        return subprocess.run(
            [*NAMESPACES, *tests], cwd=ROOT, env={**os.environ, "P2PFL_SYSTEM_TESTS": "1"}, check=False
        ).returncode
    finally:
        remove_cgroups()


def _smoke_parts() -> dict[str, Callable[[], object]]:
    # A guest of test_packages.py mounts these, and no smoke test reads them.
    for unused in ("torch", "rpms-3.12"):
        (CACHE / unused).mkdir(exist_ok=True)
    return {
        "the guests' root file system": lambda: image.build(CACHE),
        "Ansible": control.build,
        "the packages, and their signed repository": lambda: repository.build(CACHE, repository.VERSIONS[:1]),
    }


def _selinux_parts() -> dict[str, Callable[[], object]]:
    return {
        "the guest's root file system": lambda: selinux_guest.build_rootfs(selinux_guest.FOLDER),
        "Ansible": control.build,
        "the packages": lambda: repository.build(CACHE, repository.VERSIONS[:1]),
    }


def _all_parts() -> dict[str, Callable[[], object]]:
    return {
        "the guests' root file system, and the core for its Python 3.12": _build_guests,
        "Ansible": control.build,
        "two versions of the packages, and their signed repository": lambda: repository.build(CACHE),
        "a Python with PyTorch, as a site may have one": lambda: repository.build_own_python(CACHE),
        "a pretrained model, and the wheels for LoRA": lora.build,
    }


def _build(parts: dict[str, Callable[[], object]]) -> None:
    """Build the prerequisites in parallel. They all download something, so this precedes network isolation."""
    begin = time.monotonic()
    with ThreadPoolExecutor() as pool:
        builds = {pool.submit(build): name for name, build in parts.items()}
        for done in as_completed(builds):
            done.result()
            print(f"test-system: {builds[done]}: ready after {time.monotonic() - begin:.0f} s", flush=True)


def _build_guests() -> None:
    repository.build_core_for_python_3_12(CACHE, image.build(CACHE))


def _missing_prerequisite() -> str:
    if os.geteuid() != 0:
        return "guests with systemd need root; run it as root"
    if missing := [tool for tool in (*TOOLS, repository.PYTHON) if shutil.which(tool) is None]:
        packages = " ".join(PACKAGES.read_text().split())
        return f"{', '.join(missing)} missing; on Debian 12: apt-get install {packages}"
    if not CGROUPS.is_dir():
        return "there is no /sys/fs/cgroup"
    CACHE.mkdir(exist_ok=True)
    probe = subprocess.run(
        [*NAMESPACES, "/bin/sh", "-euc", PROBE], cwd=CACHE, capture_output=True, text=True, check=False
    )
    if probe.returncode:
        last = (probe.stderr.strip().splitlines() or ["no reason given"])[-1]
        return f"this machine lacks what guests need (namespaces, overlays, loop devices, a bridge, nftables): {last}"
    return ""


if __name__ == "__main__":
    sys.exit(main())
