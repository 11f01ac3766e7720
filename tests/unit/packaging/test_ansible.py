"""The Ansible role: argument specs, SELinux labels, and rendering of nested settings as TOML."""

import itertools
import json
import tomllib
from pathlib import Path
from typing import Any

import jinja2
import yaml

ROLE = Path(__file__).parents[3] / "ansible/roles/p2pfl_node"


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


def _read(folder: str, file: str = "main.yml") -> dict[str, Any]:
    return dict(yaml.safe_load((ROLE / folder / file).read_text()))
