"""The Ansible role: argument specs, SELinux labels, and rendering of nested settings as TOML."""

import itertools
import json
import re
import tomllib
from pathlib import Path
from typing import Any

import jinja2
import jinja2.nativetypes
import pytest
import yaml

from appliance.common.wrapping import format_warning
from appliance.config.config import load
from appliance.readiness.missing_paths import find_missing_paths
from tests.unit.packaging.ansible_helpers import ROLE

NODE_FILE = """
node = "node1"
cluster = { name = "bank", members = { node1 = { host = "192.0.2.1" } } }
identity = { ca = "ca.pem", certificate = "node.pem", private_key = "node.key" }
"""


def test_documented_defaults_match_role_defaults() -> None:
    defaults = _read("defaults")
    documented: dict[str, Any] = {}
    for specification in _read("meta", "argument_specs.yml")["argument_specs"].values():
        options = specification["options"]
        assert all(option["description"] for option in options.values())
        documented |= {name: option["default"] for name, option in options.items() if not option.get("required")}
    assert documented == defaults


def test_every_role_entry_point_has_argument_spec() -> None:
    specified = set(_read("meta", "argument_specs.yml")["argument_specs"])
    run = {"main"}
    for playbook in ROLE.parents[1].glob("*.yml"):
        for play in yaml.safe_load(playbook.read_text()):
            run |= {task["ansible.builtin.import_role"]["tasks_from"] for task in play.get("tasks", [])}
    assert specified == run


def test_unpacked_files_are_relabelled_immediately() -> None:
    """With SELinux, tar gives each file its directory's label, so the keys would get the configuration's label."""
    unpacked = 0
    for file in (ROLE / "tasks").glob("*.yml"):
        tasks = yaml.safe_load(file.read_text())
        for task, following in itertools.pairwise(tasks):
            if "ansible.builtin.unarchive" in task:
                unpacked += 1
                program, *arguments = following["ansible.builtin.command"].split()
                assert program == "restorecon"
                assert {"-R", "/etc/p2pfl-node", "/var/lib/p2pfl-node"} <= set(arguments)
    assert unpacked


def test_kernel_settings_change_only_on_request() -> None:
    def requested(**variables: object) -> int:
        tasks = yaml.safe_load((ROLE / "tasks/tcp.yml").read_text())
        conditions = [jinja2.Environment(autoescape=True).compile_expression(task["when"]) for task in tasks]
        return sum(condition(_read("defaults") | variables) for condition in conditions)

    assert requested() == 0
    assert requested(p2pfl_node_tcp_buffer_mib=32) == 1
    assert requested(p2pfl_node_tcp_buffer_mib=32, p2pfl_node_tcp_congestion_control="bbr") == 2


@pytest.mark.parametrize(
    ("data", "address", "settings", "accept"),
    [
        ({"digits": {"source": "digits", "shard": 1, "shards": 5}}, "192.0.2.1", {}, "all"),
        ({"digits": {"source": "digits"}, "letters": {"path": "/srv/letters"}}, "192.0.2.1", {}, "ask"),
        ({"visits": {"source": "table", "path": "/srv/visits.csv"}}, "127.example.org", {}, "ask"),
        ({"visits": {"source": "table", "path": "/srv/visits.csv"}}, "127.0.0.2", {}, "all"),
        ({"letters": {"path": "/srv/letters"}}, "192.0.2.1", {"studies": {"accept_code": True}}, "all"),
        ({"digits": {}}, "192.0.2.1", {"studies": {"accept": "ask"}}, "ask"),
        ({"digits": {}}, "192.0.2.1", {"data": {"letters": {"path": "/srv/letters"}}}, "ask"),
    ],
)
def test_real_data_beyond_loopback_needs_approval_by_default(data, address, settings, accept):
    environment = jinja2.nativetypes.NativeEnvironment(undefined=jinja2.ChainableUndefined)
    environment.filters |= {"bool": bool, "flatten": lambda lists: sum(lists, [])}  # noqa: RUF017 - a few keys
    environment.filters["difference"] = lambda items, others: set(items).difference(others)
    environment.tests["match"] = lambda text, pattern: re.match(pattern, text) is not None

    variables = {"p2pfl_node_data": data, "p2pfl_node_addresses": {"node1": "localhost", "node2": address}}
    variables["p2pfl_node_settings"] = settings
    for name in ("p2pfl_node_has_only_public_data", "p2pfl_node_is_on_loopback", "p2pfl_node_needs_no_approval"):
        variables[name] = environment.from_string(_read("vars")[name]).render(variables)
    assert environment.from_string(_read("defaults")["p2pfl_node_accept"]).render(variables) == accept


def test_nested_settings_become_toml() -> None:
    environment = jinja2.Environment(trim_blocks=True)  # noqa: S701 - renders TOML, and no HTML
    environment.filters |= {"to_json": json.dumps, "combine": lambda one, other, recursive: one | other}
    template = environment.from_string((ROLE / "templates/node.toml.j2").read_text())
    loans = {"source": "table", "columns": {"net income": {"mean": 1.5, "names": ["ä", ["b"]]}, "none": {}}}
    loans |= {"scale": {"fever": {"°C": 5 / 9}, "dose": {"g/L": 1e-06}}, "offset": {"fever": {"°C": -17.78}}}
    rendered = template.render(
        inventory_hostname="node1",
        p2pfl_node_cluster="bank",
        p2pfl_node_data={"loans": loans},
        p2pfl_node_settings={"operator": {"port": 7002, "nested": {"is": [True]}}},
        p2pfl_node_studies={},
    )
    settings = tomllib.loads(rendered)
    assert settings["data"] == {"loans": loans}
    assert settings["operator"] == {"port": 7002, "nested": {"is": [True]}}


def test_site_playbook_fails_for_the_warning_of_a_missing_interpreter(tmp_path: Path) -> None:
    """The role reads the output of ``data check``, whose lines wrap."""
    tasks = yaml.safe_load((ROLE / "tasks/data_access.yml").read_text())
    (assertion,) = (task["ansible.builtin.assert"] for task in tasks if "ansible.builtin.assert" in task)
    passes = jinja2.Environment(autoescape=True).compile_expression(assertion["that"])

    file = tmp_path / "node.toml"
    for length in range(1, 80, 4):
        file.write_text(f'{NODE_FILE}\n[trainer]\npython = "/{"x" * length}/python"\n')
        (warning,) = find_missing_paths(load(file))
        assert not passes(p2pfl_node_opened={"stdout": format_warning(warning)})
    assert passes(p2pfl_node_opened={"stdout": "The trainer can open all datasets."})


def _read(folder: str, file: str = "main.yml") -> dict[str, Any]:
    return dict(yaml.safe_load((ROLE / folder / file).read_text()))
