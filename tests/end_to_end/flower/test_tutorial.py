"""docs/tutorials/flower-app.md works as written, with the environment of ``make setup-flower`` as the app's."""

import json
import shutil

import pytest

from appliance.config.config import load
from appliance.node.membership.cluster_init import create_cluster
from tests.end_to_end.flower.environments import DIGITS, NEWEST
from tests.end_to_end.process.cluster import plan
from tests.end_to_end.stories.tutorials_helpers import _blocks, _run_page

PAGE = "tutorials/flower-app.md"


@pytest.mark.release
@pytest.mark.timeout(400)
def test_five_commands_give_a_trained_model_and_the_files_of_the_server_app(tmp_path):
    """Only the number of rounds is lowered."""
    assert len(_blocks(PAGE)[0].splitlines()) == 5
    project = shutil.copytree(DIGITS, tmp_path / "app") / "pyproject.toml"
    project.write_text(project.read_text().replace("num-server-rounds = 3", "num-server-rounds = 1"))
    (tmp_path / "app-env").symlink_to(NEWEST.parents[1])
    _run_page(PAGE, tmp_path, within_s=350)
    assert json.loads((tmp_path / "digits.safetensors.json").read_text())["lineage"]["metrics"]["accuracy"] > 0.8
    assert [*tmp_path.glob("sites/node0/state/trainer/programs/digits-*/server-*/final_model.pt")]


def test_datasets_of_the_page_can_be_added_to_a_node(tmp_path):
    """test_quickstarts.py runs apps with such datasets."""
    path, *_ = create_cluster(tmp_path / "sites", plan(3))
    path.write_text("\n".join([path.read_text(), *_blocks(PAGE, "toml")]))
    datasets = load(path).data
    assert datasets["scans"].links.keys() == {"data"}
    assert datasets["handwriting"].environment.keys() == {"HF_HOME"}
    assert datasets["reviews"].links.keys() == {"example/reviews"}
