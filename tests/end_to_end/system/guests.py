"""Five machines: systemd-nspawn guests with overlays over one root file system, on one bridge."""

import contextlib
import os
import signal
import subprocess
import time
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

CGROUPS = Path("/sys/fs/cgroup")
CACHE = Path(__file__).parents[3] / ".system"
"""Where the images and packages of these tests are kept, and the guests' disks while they run."""
BRIDGE = "p2pfl"
SUBNET = "10.77.0"
CONTROL = f"{SUBNET}.1"
T = TypeVar("T")


def sh(*command: str | Path, stdin: str | None = None, check: bool = True) -> str:
    """Run a command on the host, and return its output."""
    result = subprocess.run(list(map(str, command)), input=stdin, capture_output=True, text=True, check=False)
    if check and result.returncode:
        raise AssertionError(f"{' '.join(map(str, command))}: exit {result.returncode}\n{result.stdout}{result.stderr}")
    return result.stdout


def until(condition: Callable[[], T | None], description: str, within_s: float) -> T:
    """Return the condition's first truthy value. Fail with the description after ``within_s`` seconds."""
    end = time.monotonic() + within_s
    while not (value := condition()):
        if time.monotonic() >= end:
            raise AssertionError(f"not within {within_s:g} s: {description}; last seen: {value!r}")
        time.sleep(0.1)
    return value


def remove_cgroups() -> None:
    """Remove the cgroups that the guests created in every hierarchy, innermost first."""
    for top in [*CGROUPS.glob("*/p2pfl-system"), CGROUPS / "p2pfl-system"]:
        folders = sorted(top.rglob("*"), reverse=True) if top.is_dir() else []
        for folder in [*(path for path in folders if path.is_dir()), top]:
            with contextlib.suppress(OSError):
                folder.rmdir()


class Guest:
    """One guest machine: its disk, network interface and lifecycle."""

    def __init__(self, number: int, rootfs: Path, folder: Path, count: int) -> None:
        self.name = f"node{number}"
        self.address = f"{SUBNET}.{10 + number}"
        self._rootfs = rootfs
        self._folder = folder / self.name
        self._count = count
        self._port = f"p2pfl{number}"
        self._process: subprocess.Popen[bytes] | None = None
        self.namespaces = [f"--network-namespace-path=/run/netns/{self.name}"]
        self.binds: list[str] = []
        """Extra nspawn options, such as ``--bind=/host:/guest``."""

    def plug_in(self) -> None:
        """Create the guest's network namespace and bridge port. Like a switch port, they survive a power loss."""
        sh("ip", "netns", "add", self.name)
        sh("ip", "link", "add", self._port, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        sh("ip", "link", "set", self._port, "master", BRIDGE, "up")
        sh("ip", "-n", self.name, "link", "set", "lo", "up")
        sh("ip", "-n", self.name, "address", "add", f"{self.address}/24", "dev", "eth0")
        sh("ip", "-n", self.name, "link", "set", "eth0", "up")
        sh("ip", "-n", self.name, "route", "add", "default", "via", CONTROL)

    def unplug(self) -> None:
        """Disconnect the guest, so that another one can take its place."""
        sh("ip", "link", "delete", self._port)  # the kernel would remove it only some time after the namespace
        sh("ip", "netns", "delete", self.name)

    def make_disk(self) -> None:
        """Create an empty overlay on the root file system, with its own host name and machine ID."""
        for part in ("upper/etc", "work", "root"):
            (self._folder / part).mkdir(parents=True)
        etc = self._folder / "upper/etc"
        (etc / "hostname").write_text(f"{self.name}\n")
        (etc / "machine-id").write_text(f"{uuid.uuid4().hex}\n")
        hosts = "".join(f"{SUBNET}.{10 + number} node{number}\n" for number in range(1, self._count + 1))
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")

    def boot(self) -> None:
        """Start the guest without waiting for it."""
        launch = Path(__file__).with_name("launch")
        with (self._folder / "console.log").open("ab") as console:
            guest = [self.name, str(self._rootfs), str(self._folder), *self.namespaces, *self.binds]
            self._process = subprocess.Popen(
                ["unshare", "--mount", "--propagation", "private", str(launch), *guest],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )

    def wait_up(self) -> None:
        """Wait until its systemd has started all that is enabled."""
        until(lambda: self.init is not None, f"{self.name} has an init", 20)
        until(lambda: self._state() in {"running", "degraded"}, f"{self.name} is up", 40)

    def _state(self) -> str:
        return sh(*self._enter(), "systemctl", "is-system-running", check=False).strip()

    @property
    def init(self) -> int | None:
        """The host PID of the guest's init process."""
        if self._process is None:
            return None
        pids = sh("pgrep", "-o", "-P", str(self._process.pid), check=False).split()
        try:
            return int(pids[0]) if pids and "systemd" in Path(f"/proc/{pids[0]}/comm").read_text() else None
        except OSError:
            return None  # an nspawn helper that has already exited

    def power_off(self) -> None:
        """Simulate a power loss by killing init, and with it all of the guest's processes."""
        init, process = self.init, self._process
        if process is not None:
            os.kill(process.pid if init is None else init, signal.SIGKILL)
            process.wait(20)
        self._process = None

    def replace(self) -> None:
        """Replace a powered-off guest with a new one that has an empty disk."""
        sh("rm", "-rf", self._folder)
        self.make_disk()
        self.boot()
        self.wait_up()

    def _enter(self) -> list[str]:
        return ["nsenter", "-t", str(self.init), "-m", "-u", "-i", "-n", "-p", "-C", "--"]

    def run(self, script: str, *, check: bool = True) -> str:
        """Run a script as a unit of the guest's own PID 1, with no more rights than the guest has."""
        unit = ["systemd-run", "--quiet", "--wait", "--collect", "--pipe", "--setenv=HOME=/root", "/bin/bash", "-eu"]
        return sh(*self._enter(), *unit, stdin=script, check=check)

    def get(self, path: str) -> str:
        """Return the operator API's response, or "" if the node does not respond."""
        url = f"http://127.0.0.1:7002{path}"
        return sh(*self._enter(), "curl", "--silent", "--max-time", "5", url, check=False)

    def can_connect(self, target: "str | Guest", port: int) -> bool:
        """Return whether a TCP connection to a port of another machine succeeds."""
        address = target.address if isinstance(target, Guest) else target
        return "open" in self.run(f"nc -z -w 2 {address} {port} && echo open || true")


class Lab:
    """The bridge and its guests. Must run in separate network and mount namespaces."""

    def __init__(self, rootfs: Path, folder: Path, count: int = 5) -> None:
        self.guests = [Guest(number, rootfs, folder, count) for number in range(1, count + 1)]

    def up(self) -> float:
        """Boot all guests; return the seconds until all are up."""
        Path("/run/netns").mkdir(exist_ok=True)
        sh("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
        sh("ip", "link", "set", "lo", "up")
        sh("ip", "link", "add", BRIDGE, "type", "bridge", "forward_delay", "0")
        sh("ip", "address", "add", f"{CONTROL}/24", "dev", BRIDGE)
        sh("ip", "link", "set", BRIDGE, "up")
        for guest in self.guests:
            guest.plug_in()
            guest.make_disk()
        begin = time.monotonic()
        for guest in self.guests:
            guest.boot()
        for guest in self.guests:
            guest.wait_up()
        return time.monotonic() - begin

    def down(self) -> None:
        """Power off all guests."""
        for guest in self.guests:
            guest.power_off()

    def partition(self, one: Sequence[Guest], other: Sequence[Guest]) -> None:
        """Partition the network between two groups of guests."""
        left, right = (", ".join(guest.address for guest in side) for side in (one, other))
        rules = "".join(
            f"add rule bridge parted forward ip saddr {{ {a} }} ip daddr {{ {b} }} drop\n"
            for a, b in ((left, right), (right, left))
        )
        chain = "add chain bridge parted forward { type filter hook forward priority 0; policy accept; }\n"
        sh("nft", "-f", "-", stdin=f"add table bridge parted\n{chain}{rules}")

    def heal(self) -> None:
        """End the partition."""
        sh("nft", "delete", "table", "bridge", "parted")
