"""The Ansible control machine: the host, which provisions the guests over ssh with the playbooks."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.end_to_end.system.guests import CACHE, Guest, sh
from tests.end_to_end.system.repository import PYTHON, URL, VERSIONS

PLAYBOOKS = Path(__file__).parents[3] / "ansible"
TOOLS = CACHE / "ansible"
USER = "ops"
"""The ssh user on the guests, who has sudo rights."""
KEY = CACHE / "control-key"
VALIDATOR = "cyclonedx-python-lib[json-validation]==11.14.0"
# At one round per second, five nodes saturate two cores, and playbooks take three times as long.
STUDY = """\
name = "digits"

[task]
name = "ann"
data = "digits"

[rounds]
interval_s = 5.0
deadline_s = 30.0

[delivery]
window_s = 0.5

[privacy]
exchange = "sealed"
"""


def build() -> None:
    """Install Ansible, ansible-lint and the SBOM validator in a cached virtual environment."""
    requirements = VALIDATOR + "".join((PLAYBOOKS / f"requirements{part}.txt").read_text() for part in ("", "-lint"))
    marker = TOOLS / ".whole"
    if marker.exists() and marker.read_text() == requirements:
        return
    sh("rm", "-rf", TOOLS)
    sh(PYTHON, "-m", "venv", TOOLS)
    pip = (TOOLS / "bin/pip", "install", "--quiet", "--no-compile")
    sh(*pip, VALIDATOR, "--requirement", PLAYBOOKS / "requirements-lint.txt")
    marker.write_text(requirements)


def host_variables(guest: Guest, guests: Sequence[Guest]) -> dict[str, object]:
    """Return a guest's inventory variables: its address and its data shard."""
    data = {"source": "digits", "shard": guests.index(guest), "shards": len(guests)}
    return {"ansible_host": guest.address, "p2pfl_node_data": {"digits": data}}


class PlaybookResult(NamedTuple):
    """The result of a playbook run."""

    changed: int
    """The number of changed tasks, summed over all hosts."""
    seconds: float
    output: str


class Control:
    """Runs the playbooks on an inventory of all guests.

    Attributes:
        hosts: the per-host variables.
        variables, settings: the group variables, and the node.toml sections among them.
    """

    def __init__(self, guests: Sequence[Guest], folder: Path) -> None:
        self._folder = folder
        self.hosts = {guest.name: host_variables(guest, guests) for guest in guests}
        host_key = (CACHE / "rootfs/etc/ssh/ssh_host_ed25519_key.pub").read_text()
        (folder / "study.toml").write_text(STUDY)
        (folder / "known_hosts").write_text("".join(f"{guest.address} {host_key}" for guest in guests))
        self.variables: dict[str, object] = {
            "ansible_user": USER,
            "ansible_ssh_private_key_file": str(KEY),
            "ansible_ssh_common_args": f"-o UserKnownHostsFile={folder / 'known_hosts'} -o StrictHostKeyChecking=yes",
            "p2pfl_node_cluster": "p2pfl",
            "p2pfl_node_repository_url": URL,
            "p2pfl_node_repository_key": str(CACHE / "repository/RPM-GPG-KEY-p2pfl-node"),
            "p2pfl_node_study": str(folder / "study.toml"),
            "p2pfl_node_version": VERSIONS[0],
            "p2pfl_node_control_command": str(Path(sys.executable).with_name("p2pfl-node")),
            # A guest has the clock of the machine that hosts it, which need not be synchronised.
            "p2pfl_node_require_time_sync": False,
        }
        self.settings: dict[str, dict[str, object]] = {}
        self._examples: list[Path] = []

    def use_example(self, inventory: Path) -> None:
        """Take the data, the study and the settings from an example inventory. The guests replace its hosts."""
        self._examples = [inventory]
        del self.variables["p2pfl_node_study"]
        for variables in self.hosts.values():
            del variables["p2pfl_node_data"]

    @property
    def data_dir(self) -> Path:
        """The directory with the CA, the CSRs and the backups."""
        return self._folder / "p2pfl-node/p2pfl"

    def play(self, playbook: str, **variables: str) -> PlaybookResult:
        """Run a playbook; fails with its output if it fails on any machine."""
        code, result = self._run(playbook, variables)
        assert code == 0, f"{playbook}: exit {code}\n{result.output}"
        return result

    def play_failing(self, playbook: str, **variables: str) -> PlaybookResult:
        """Run a playbook that must fail."""
        code, result = self._run(playbook, variables)
        assert code != 0, f"{playbook} did not fail\n{result.output}"
        return result

    def _run(self, playbook: str, variables: dict[str, str]) -> tuple[int, PlaybookResult]:
        inventory = self._folder / "hosts.yml"
        group_variables = dict(self.variables)
        if self.settings:
            group_variables["p2pfl_node_settings"] = self.settings
        inventory.write_text(json.dumps({"p2pfl_node": {"hosts": self.hosts, "vars": group_variables}}))
        # A later inventory overrides the variables of an earlier one.
        sources = [part for source in (*self._examples, inventory) for part in ("-i", source)]
        extra = [part for name, value in variables.items() for part in ("-e", f"{name}={value}")]
        begin = time.monotonic()
        process = subprocess.run(
            [TOOLS / "bin/ansible-playbook", *sources, *extra, playbook],
            cwd=PLAYBOOKS,
            env=_environment(self._folder),
            capture_output=True,
            text=True,
            check=False,
        )
        changed = sum(map(int, re.findall(r"changed=(\d+)", process.stdout)))
        return process.returncode, PlaybookResult(changed, time.monotonic() - begin, process.stdout + process.stderr)

    def lint(self) -> str:
        """Check the playbooks by ansible-lint; return its last line."""
        process = subprocess.run(
            [TOOLS / "bin/ansible-lint", "--nocolor"],
            cwd=PLAYBOOKS,
            env=_environment(self._folder),
            capture_output=True,
            text=True,
            check=False,
        )
        assert process.returncode == 0, process.stdout + process.stderr
        return process.stderr.strip().splitlines()[-1]


def _environment(home: Path) -> dict[str, str]:
    path = f"{TOOLS / 'bin'}:{os.environ['PATH']}"
    return {**os.environ, "HOME": str(home), "PATH": path, "ANSIBLE_NOCOLOR": "1", "LC_ALL": "C.UTF-8"}
