"""Only a cluster that the playbook creates gets ``cluster.protocol``. Each machine is a local directory here."""

import json
import os
import subprocess
import tomllib
from pathlib import Path

import pytest

from appliance import __version__
from tests.end_to_end.system.control import PLAYBOOKS, TOOLS

FILES = {
    "founded": 'node = "x"\n[cluster]\nprotocol = 2\n',
    "upgraded": 'node = "x"\n[cluster]\n',
}
PACKAGED = (PLAYBOOKS.parent / "packaging/rpm/node.toml").read_text()
TASKS = [
    {"ansible.builtin.import_role": {"name": "p2pfl_node", "tasks_from": "protocol"}},
    {
        "ansible.builtin.template": {
            "src": str(PLAYBOOKS / "roles/p2pfl_node/templates/node.toml.j2"),
            "dest": "{{ playbook_dir }}/{{ inventory_hostname }}/written.toml",
        }
    },
]


def play(folder: Path, machines: str, limit: str, *, has_ca: bool = True, release: str = __version__) -> str:
    """Return the protocol in each file that is written, with ``-`` for none; or the output if the playbook fails."""
    programs = {"ssh": "exit 255", "p2pfl-node": f"echo p2pfl-node, version {release}"}
    for name, script in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    hosts = {}
    for name, state in zip("abc", machines.split(), strict=True):
        (folder / name).mkdir()
        (folder / name / "node.toml").write_text(FILES.get(state, PACKAGED))
        if state == "state-only":
            (folder / name / "consensus").mkdir()
        hosts[name] = {"ansible_connection": "ssh" if state == "down" else "local"}
    variables = {
        "ansible_python_interpreter": str(TOOLS / "bin/python"),
        "ansible_ssh_executable": str(folder / "ssh"),
        "p2pfl_node_cluster": "bank",
        "p2pfl_node_config": f"{folder}/{{{{ item }}}}/node.toml",
        "p2pfl_node_state": f"{folder}/{{{{ item }}}}",
        "p2pfl_node_authority_here": {"stat": {"exists": has_ca}},
    }
    (folder / "hosts.json").write_text(json.dumps({"p2pfl_node": {"hosts": hosts}}))
    (folder / "play.yml").write_text(
        json.dumps([{"hosts": limit, "gather_facts": False, "any_errors_fatal": True, "tasks": TASKS}])
    )
    result = subprocess.run(
        [TOOLS / "bin/ansible-playbook", "-i", "hosts.json", "-e", json.dumps(variables), "play.yml"],
        cwd=folder,
        env={
            **os.environ,
            "HOME": str(folder),
            "PATH": f"{folder}:{os.environ['PATH']}",
            "ANSIBLE_ROLES_PATH": str(PLAYBOOKS / "roles"),
        },
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        return result.stdout + result.stderr
    written = (tomllib.loads(file.read_text()) for file in sorted(folder.glob("*/written.toml")))
    return " ".join(str(each["cluster"].get("protocol", "-")) for each in written)


@pytest.mark.parametrize(
    ("machines", "limit", "expected"),
    [
        ("empty empty empty", "all", "7 7 7"),
        ("founded founded empty", "all", "2 2 2"),
        ("upgraded upgraded empty", "all", "- - -"),
        ("down founded empty", "c", "2"),
        ("down upgraded empty", "c", "-"),
        ("founded upgraded upgraded", "all", "2 - -"),
        ("state-only state-only empty", "all", "- - -"),
    ],
)
def test_protocol_key_reflects_how_cluster_was_created(
    tmp_path: Path, machines: str, limit: str, expected: str
) -> None:
    assert play(tmp_path, machines, limit) == expected


def test_cluster_is_created_while_one_initial_member_is_down(tmp_path: Path) -> None:
    assert play(tmp_path, "down empty empty", "b,c", has_ca=False) == "7 7"


def test_new_machine_does_not_treat_unreachable_cluster_as_new(tmp_path: Path) -> None:
    assert "Can't tell whether this cluster is new" in play(tmp_path, "down down empty", "c")
    assert not list(tmp_path.glob("*/written.toml"))


@pytest.mark.parametrize(
    ("release", "expected"),
    [
        ("0.2.0", "- - -"),
        ("0.3.0", "2 2 2"),
        ("0.4.0", "3 3 3"),
        ("0.5.0", "4 4 4"),
        ("0.6.0", "5 5 5"),
        ("0.7.0", "6 6 6"),
    ],
)
def test_cluster_created_with_earlier_release_gets_its_protocol(tmp_path: Path, release: str, expected: str) -> None:
    assert play(tmp_path, "empty empty empty", "all", release=release) == expected
