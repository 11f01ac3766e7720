"""An installed node has a default for ``studies.code``."""

from pathlib import Path

import pytest

from appliance.config import config, reload
from appliance.protocol.settings import TaskSettings
from appliance.study_setup.prepared_weights import site_code_directory

TEXT = """
node = "a"
cluster = { name = "c", members = { a = { host = "127.0.0.1" } } }
identity = { ca = "ca.pem", certificate = "node.pem", private_key = "node.key" }
"""


@pytest.fixture
def tasks(tmp_path, monkeypatch):
    for module in (config, reload):
        monkeypatch.setattr(module, "INSTALLED_CODE_DIR", tmp_path)
    return tmp_path


def parse(extra=""):
    return config.parse_config(TEXT + extra, Path("node.toml"), Path("/etc/p2pfl-node"))


def test_default_applies_once_it_has_files_and_needs_no_restart(tasks):
    running = parse()
    assert running.studies.code is None

    (tasks / "task.py").touch()
    assert parse().studies.code == tasks
    assert site_code_directory(running, TaskSettings()) == tasks
    assert reload.merge_reloadable(running, parse()).needs_restart == []


def test_default_leaves_a_configured_directory_and_other_nodes_alone(tasks):
    (tasks / "task.py").touch()
    assert parse('studies.code = "/srv/code"').studies.code == Path("/srv/code")
    assert parse('state = "state"').studies.code is None
