"""``demo --paper`` runs what ansible/inventory.paper deploys."""

from pathlib import Path

import msgspec
import pytest
import yaml
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli import demo
from appliance.config.config import load
from appliance.demo.cluster import LocalCluster
from appliance.protocol.settings import Data
from appliance.study_setup.study_file import load_study

ANSIBLE = Path(__file__).parents[3] / "ansible"
INVENTORY = yaml.safe_load((ANSIBLE / "inventory.paper/hosts.yml").read_text())["p2pfl_node"]
VARIABLES = INVENTORY["vars"]


class NotStartedError(Exception):
    """Ends the demo once it has written its cluster."""


@pytest.fixture(params=[[], ["--stay"]], ids=["scripted", "interactive"])
def nodes(request, tmp_path, monkeypatch):
    """The directories of the demo's nodes."""

    def refuse(_files):
        raise NotStartedError

    monkeypatch.setattr(demo, "require_raftos", lambda: None)
    monkeypatch.setattr(LocalCluster, "running", refuse)
    with pytest.raises(NotStartedError):
        CliRunner().invoke(demo.demo, ["--paper", "--keep", str(tmp_path), *request.param], catch_exceptions=False)
    return sorted(tmp_path.glob("cluster/node*"))


def test_demo_has_the_inventorys_nodes_and_settings(nodes):
    assert VARIABLES["p2pfl_node_engine"] == "raftos"
    settings = {"consensus": {}, "envelopes": {}} | VARIABLES["p2pfl_node_settings"]

    for node, host in zip(nodes, INVENTORY["hosts"].values(), strict=True):
        config = load(node / "node.toml")
        assert config.data == msgspec.convert(host["p2pfl_node_data"], dict[str, Data])

        added_by_role = {"engine": "raftos", "raftos_secret": config.consensus.raftos_secret}
        for name, keys in (settings | {"consensus": settings["consensus"] | added_by_role}).items():
            section = getattr(config, name)
            assert section == type(section)(**keys)


def test_demo_has_the_inventorys_study_at_its_own_pace(nodes):
    deployed = load_study(ANSIBLE / "roles/p2pfl_node/files" / VARIABLES["p2pfl_node_study"])
    shown = load_study(nodes[0] / "study.toml")
    assert (deployed.task.name, deployed.privacy.exchange) == ("ann", "sealed")

    assert shown == replace(
        deployed,
        name=shown.name,
        description=shown.description,
        training=_copy(shown.training, deployed.training, "epochs", "batch_size", "learning_rate"),
        rounds=_copy(shown.rounds, deployed.rounds, "interval_s", "deadline_s", "grace_s"),
        delivery=_copy(shown.delivery, deployed.delivery, "window_s"),
    )


def _copy(source, target, *keys):
    return replace(target, **{key: getattr(source, key) for key in keys})


@pytest.mark.parametrize("options", [["--story", "fraud"], ["--engine", "p2pfl"]])
def test_paper_switch_rejects_options_that_contradict_it(options):
    result = CliRunner().invoke(demo.demo, ["--paper", *options])
    assert result.exit_code == 2
    assert "--paper" in result.stderr
