"""``p2pfl-node data``: describing a local table, and printing the statistics pooled across sites."""

import asyncio
from pathlib import Path

import msgspec
import numpy as np
import pytest
import safetensors.numpy
from click.testing import CliRunner, Result

from appliance.cli.main import main
from appliance.common.ids import compute_digest
from appliance.config import template
from appliance.config.config import load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Study
from tests.ports import free_ports
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.fake import FakeNode, served

LOANS = Study(
    "loans",
    task=TaskSettings(
        "tabular", "loans", options={"label": "repaid", "classes": ["no", "yes"], "numbers": ["income", "debt"]}
    ),
)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The directory of a node with a table of loans."""
    [file] = create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
    path = tmp_path / "loans.csv"
    path.write_text("income [eur],debt,job\n52000,1.5,smith\n48000,,clerk\n1250000,3.5,smith\n")
    _set_datasets(file, loans=Data("table", path))
    return file.parent


def _set_datasets(file: Path, **data: Data) -> None:
    file.write_text(template.render(msgspec.structs.replace(load(file), data=data)))


def _run(folder: Path, *args: str) -> Result:
    return CliRunner(env={"COLUMNS": "80"}).invoke(main, [*args, "--config", str(folder / "node.toml")])


def _lines(result: Result) -> list[list[str]]:
    assert result.exit_code == 0, result.output
    assert max(map(len, result.stdout.splitlines()[1:])) <= 80
    return [line.split() for line in result.stdout.splitlines()]


def _error_message(result: Result) -> str:
    assert result.exit_code == 1, result.output
    assert result.stderr.startswith("Error: ")
    assert result.stderr.count("\n") == 1
    return result.stderr.removeprefix("Error: ").rstrip()


def test_describe_summarizes_columns_of_local_table(folder: Path) -> None:
    for args in (["loans"], []):
        title, headings, _, *columns = _lines(_run(folder, "data", "describe", *args))
        assert title[-2:] == ["3", "rows"]
        assert headings == ["column", "missing", "distinct", "min", "mean", "max"]
        assert columns == [
            ["income", "[eur]", "0", "3", "48000", "450000", "1250000"],
            ["debt", "1", "2", "1.5", "2.5", "3.5"],
            ["job", "0", "2"],
        ]


def test_describe_fails_on_unknown_ambiguous_or_missing_table(folder: Path) -> None:
    assert _error_message(_run(folder, "data", "describe", "cards")) == "there is no table cards; this site has loans"
    file = folder / "node.toml"
    _set_datasets(file, loans=Data("table", file), cards=Data("table", file))
    assert _error_message(_run(folder, "data", "describe")) == "specify a table; this site has cards, loans"
    _set_datasets(file, digits=Data())
    assert _error_message(_run(folder, "data", "describe")).startswith("this site has no table;")


async def _statistics(folder: Path, tensors: dict[str, np.ndarray], study: Study = LOANS) -> Result:
    node, content = FakeNode(), safetensors.numpy.save(tensors)
    node.details = [details(study)]
    node.entries = [msgspec.structs.replace(entry(4), study=study.name, digest=compute_digest(content))]
    node.bytes = {compute_digest(content): content}
    async with served(node, folder / "state"):
        return await asyncio.to_thread(_run, folder, "data", "statistics")


async def test_statistics_prints_pooled_column_statistics(folder: Path) -> None:
    pooled = np.array([[900, 880, 900, 880], [0, 20, 0, 20], [51234.5, 8, 10, 2], [9876.5, 2, 1, 1]], np.float32)
    title, headings, _, *columns = _lines(await _statistics(folder, {"0.pooled": pooled}))
    assert title[0] == "loans:"
    assert headings == ["column", "count", "missing", "mean", "std"]
    assert columns == [["income", "900", "<10", "51234", "9876.5"], ["debt", "880", "20", "8", "2"]], "no logarithms"


async def test_statistics_fails_before_statistics_round_or_without_numeric_columns(folder: Path) -> None:
    empty = {"0.pooled": np.zeros((4, 4), np.float32)}
    assert "statistics round of the study loans has not finished" in _error_message(await _statistics(folder, empty))
    images = {"hidden.weight": np.ones(3, np.float32)}
    assert "loans does not use a table with numeric columns" in _error_message(await _statistics(folder, images))
