"""Simulated machines for running the commands of a documentation page. Each has its own network, files and shell.

A machine is a network namespace, so it can use the address and ports in the page. Its ``/etc`` and ``/var/lib`` are
temporary overlays on the host's. ``commands/`` contains stubs for the RHEL commands that the pages use.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.code_blocks import join_continuations
from tests.end_to_end.process.waiting import until

ROOT = Path(__file__).parents[3]
COMMANDS = Path(__file__).parent / "commands"
EACH = "each"
BLOCK = re.compile(r"^```sh title=\"on (\S+)\"\n(.*?)^```", re.MULTILINE | re.DOTALL)

_SETUP = """
set -euo pipefail
mount -t tmpfs tmpfs "$HOME/../disk"
for folder in /etc /var/lib; do
    name=$HOME/../disk/${folder//\\//-}
    mkdir "$name" "$name.work"
    mount -t overlay overlay -o "lowerdir=$folder,upperdir=$name,workdir=$name.work" "$folder"
done
"""


def _can_create_namespaces() -> bool:
    """Return whether this user can create network namespaces."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return False
    name = f"p2pfl-{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, check=False).returncode == 0
    return made and subprocess.run(["ip", "netns", "delete", name], check=False).returncode == 0


needs_machines = pytest.mark.skipif(not _can_create_namespaces(), reason="needs root and network namespaces")


class Machine:
    """A machine with a shell that runs commands in order, and exits if one fails."""

    def __init__(self, address: str, folder: Path, namespace: str) -> None:
        """``folder`` is the parent directory of all machines."""
        self.address = address
        self.home = folder / address / "home"
        self._namespace = namespace
        self._output_file = folder / address / "output"
        self._done = folder / address / "done"
        self._blocks = 0
        self.home.mkdir(parents=True)
        (folder / address / "disk").mkdir()
        paths = f"{COMMANDS}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {"HOME": str(self.home), "PATH": paths, "PYTHONPATH": str(ROOT), "ROOT": str(ROOT)}
        with self._output_file.open("wb") as output:
            self._shell = subprocess.Popen(
                ["ip", "netns", "exec", namespace, "bash"],
                cwd=self.home,
                env={**os.environ, **environment, "MACHINES": str(folder)},
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self.submit(_SETUP)

    @property
    def output(self) -> str:
        """The output of all commands so far."""
        return self._output_file.read_text(encoding="utf-8")

    def path(self, name: str) -> Path:
        """Return the host path of a file on the machine."""
        return Path(f"/proc/{self._shell.pid}/root{name}")

    def run(self, commands: str, within_s: float = 60.0) -> str:
        """Run commands to completion, and return their output."""
        before = len(self.output)
        self.submit(commands)
        self.wait(within_s)
        return self.output[before:]

    def submit(self, commands: str) -> None:
        """Send commands to the shell without waiting."""
        self._blocks += 1
        assert self._shell.stdin is not None
        self._shell.stdin.write(f"{commands}\necho {self._blocks} >{self._done}\n".encode())
        self._shell.stdin.flush()

    def wait(self, within_s: float = 60.0) -> None:
        """Wait until all submitted commands have finished."""

        def is_done() -> bool:
            assert self._shell.poll() is None, self.output
            return self._done.exists() and self._done.read_text() == f"{self._blocks}\n"

        until(is_done, f"the commands on {self.address} finish", within_s=within_s)

    def close(self) -> None:
        """Stop the shell and everything it started. SIGTERM comes first, so that nodes save their state."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            for process in self._processes():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, number)
            with contextlib.suppress(AssertionError):
                until(
                    lambda: self._shell.poll() is not None and not self._processes(), "all processes exit", within_s=15
                )
                break
        assert self._shell.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._shell.stdin.close()
        self._shell.wait()

    def _processes(self) -> list[int]:
        result = subprocess.run(["ip", "netns", "pids", self._namespace], capture_output=True, check=True, text=True)
        return [int(process) for process in result.stdout.split()]


@contextlib.contextmanager
def machines(folder: Path, addresses: Iterable[str]) -> Iterator[dict[str, Machine]]:
    """Start connected machines. Raises CalledProcessError if network namespaces are not permitted."""
    with connected_namespaces(addresses) as namespaces, contextlib.ExitStack() as stack:
        yield {
            address: stack.enter_context(contextlib.closing(Machine(address, folder, namespace)))
            for address, namespace in namespaces.items()
        }


@contextlib.contextmanager
def connected_namespaces(addresses: Iterable[str]) -> Iterator[dict[str, str]]:
    """Yield the name of a new network namespace for each address, all on one switch. Raises like ``machines``."""
    with contextlib.ExitStack() as stack:
        switch = _namespace(stack, "switch")
        _ip("-n", switch, "link", "add", "switch", "type", "bridge")
        _ip("-n", switch, "link", "set", "switch", "up")
        by_address = {}
        for number, address in enumerate(addresses):
            namespace, port = _namespace(stack, address), f"port{number}"
            _ip("-n", namespace, "link", "set", "lo", "up")
            _ip("-n", namespace, "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", switch)
            _ip("-n", switch, "link", "set", port, "master", "switch", "up")
            _ip("-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
            _ip("-n", namespace, "link", "set", "eth0", "up")
            by_address[address] = namespace
        yield by_address


def _namespace(stack: contextlib.ExitStack, name: str) -> str:
    name = f"p2pfl-{os.getpid()}-{name}"
    _ip("netns", "add", name)
    stack.callback(_ip, "netns", "delete", name)
    return name


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


def blocks(page: str, *headings: str) -> list[tuple[str, str]]:
    """Return shell blocks, each with the name or address of its machine, or ``EACH``.

    With ``headings``, only the blocks directly under them are returned, in that order.
    """
    text = join_continuations((ROOT / "docs" / page).read_text(encoding="utf-8"))
    if not headings:
        return BLOCK.findall(text)
    sections = dict(section.split("\n", 1) for section in re.split(r"\n##+ ", text))
    selected = [BLOCK.findall(sections[heading]) for heading in headings]
    assert all(selected), f"{page}: one of {headings} has no commands"
    return [block for section in selected for block in section]
