"""``study compare``, the variants in ``study list``, and ``Node.compare``, against a fake node."""

import asyncio
import re

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from p2pfl_node import Node
from tests.end_to_end.browser import study_scenes
from tests.ports import free_ports
from tests.unit.node.api.fake import served

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    [file] = create_cluster(tmp_path_factory.mktemp("compare") / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
    return file


async def run(file, *arguments):
    words = ["study", *arguments, "--config", str(file)]
    async with served(study_scenes.sweep(), file.parent / "state"):
        return await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)


async def test_compare_ranks_a_study_with_its_variants(file):
    output = (await run(file, "compare", "slow")).stdout

    assert re.findall(r"(?m)^(\w+) .*--lr", output) == ["fast", "base", "slow", "fewer", "next"]
    assert re.findall(r"(?m)^(\w+) .* to .*\*", output) == ["fast"]


async def test_compare_by_an_unknown_metric_names_the_available_ones(file):
    result = await run(file, "compare", "slow", "--metric", "dice")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "auroc" in result.stderr


async def test_list_shows_the_arguments_of_variants(file):
    output = (await run(file, "list")).stdout
    assert re.search(r"(?m)^slow .*--lr 0.001", output)
    assert "study compare" in output


async def test_python_rows_have_the_interval_and_the_arguments(file):
    async with served(study_scenes.sweep(), file.parent / "state"):
        best, worst = await asyncio.to_thread(Node(file).compare, "slow", "fast")

    assert (best["study"], best["setting.--lr"], best["has_best_value"]) == ("fast", "0.1", True)
    assert worst["value"] < worst["upper"] < best["lower"] < best["value"]
