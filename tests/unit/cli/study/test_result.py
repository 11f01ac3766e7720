"""``study result`` and the results in ``Node``, against a fake node."""

import asyncio
import csv
import importlib.util
import json
import logging
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from appliance.analysis.display.tables import display_table
from appliance.analysis.result import ResultTable
from appliance.cli.main import main
from appliance.cli.shared.result_files import render_csv
from appliance.common.errors import OperatorError
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from p2pfl_node import Node
from tests.ports import free_ports
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.fake import FakeNode, served
from tests.unit.node.api.results import EXTREME, FAILED, TYPICAL, add_analysis

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    [file] = create_cluster(tmp_path_factory.mktemp("result") / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
    return file


@pytest.fixture(scope="module")
def fake():
    node = FakeNode()
    node.details, node.entries = [details()], [entry(0, study="loans"), entry(1, study="breast")]
    add_analysis(node, "breast", TYPICAL)
    add_analysis(node, "extreme", EXTREME)
    add_analysis(node, "partly", {"cox": TYPICAL["cox"], "logistic": FAILED})
    add_analysis(node, "separated", {"logistic": FAILED})
    add_analysis(node, "failed", {}, "too few rows")
    add_analysis(node, "running")
    add_analysis(node, "stopped", state="finished", text="finished: node1 stopped it")
    return node


@pytest.fixture
def call(file, fake):
    async def run(action):
        async with served(fake, file.parent / "state"):
            return await asyncio.to_thread(action)

    return run


@pytest.fixture
def command(call, file):
    def run(*arguments):
        words = ["study", "result", "--config", str(file), *map(str, arguments)]
        return call(lambda: CliRunner().invoke(main, words, env={"COLUMNS": "80"}, catch_exceptions=False))

    return run


@pytest.mark.parametrize(("name", "status"), [("breast", 0), ("extreme", 1)])
async def test_tables_fit_80_columns_without_control_characters(command, name, status):
    result = await command(name)
    lines = result.stdout.splitlines()
    assert result.exit_code == status
    assert max(map(len, lines)) <= 80
    assert all(map(str.isprintable, lines))
    assert result.stdout.count("3 sites") == len(TYPICAL if name == "breast" else EXTREME)


async def test_wide_table_is_divided_and_loses_no_group(command):
    text = (await command("extreme")).stdout
    assert text.count("55.1 (12.9)") == 9
    assert "[/b]<img" in text


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("loans", "study wait loans --config"),
        ("running", "study wait running --config"),
        ("stopped", "node1 stopped it"),
        ("failed", "too few rows"),
        ("no/such?", "no study"),
    ],
)
async def test_study_without_result_names_the_cause_and_writes_nothing(command, tmp_path, name, cause):
    result = await command(name, "--out", tmp_path / "out")
    assert (result.exit_code, result.stdout) == (1, "")
    assert cause in result.stderr
    assert not (tmp_path / "out").exists()


async def test_failed_table_gives_status_1_after_the_valid_ones(command, tmp_path, monkeypatch):
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "matplotlib" else find_spec(name))
    (tmp_path / "logistic.csv").write_text("an earlier result")
    result = await command("partly", "--out", tmp_path)
    assert result.exit_code == 1
    assert "1.319 to 1.735" in result.stdout
    assert FAILED.error in result.stdout
    assert "pip install matplotlib" in result.stderr
    assert "logistic.csv" in result.stderr
    written = {path.name for path in tmp_path.iterdir()}
    assert written == {"cox.csv", "cox.printed.csv", "logistic.csv", "result.json", "report.html"}


@pytest.mark.release
async def test_out_writes_all_digits_details_and_plots(command, fake, tmp_path):
    pytest.importorskip("matplotlib")
    result = await command("breast", "--json", "--out", tmp_path)
    written = json.loads((tmp_path / "result.json").read_text())
    assert written == json.loads(result.stdout)
    assert written["tables"]["survival"]["details"]["log_rank_p"] < 0.001
    rows = list(csv.DictReader((tmp_path / "cox.csv").read_text().splitlines()))
    assert [float(row["ratio"]) for row in rows] == fake.results["breast"].tables["cox"].columns["ratio"]
    for name in ("cox", "survival"):
        assert (tmp_path / f"{name}.png").read_bytes().startswith(b"\x89PNG")
        assert (tmp_path / f"{name}.pdf").read_bytes().startswith(b"%PDF")
    assert "1346" in (tmp_path / "survival.svg").read_text()


@pytest.mark.parametrize("name", ["logistic", "survival"])
def test_plot_shows_names_as_they_are(fake, name):
    pytest.importorskip("matplotlib")
    from appliance.analysis.display.plots import render  # noqa: PLC0415 - optional dependency

    files, _ = render(display_table(name, fake.results["extreme"].tables[name], ()), [".svg"])
    assert "$x^$" in "".join(ElementTree.fromstring(files[".svg"]).itertext())  # noqa: S314 - our own output


async def test_out_that_is_a_file_is_an_error(command, tmp_path):
    (tmp_path / "file").touch()
    result = await command("separated", "--out", tmp_path / "file")
    assert result.exit_code == 1
    assert "can't write" in result.stderr


def test_csv_keeps_text_as_text_and_every_row():
    table = ResultTable({"=x": ["=1+1", "@a", " -1+1", "<10", "-1", 'a,"b"\n', None, -0.1]})
    rows = list(csv.reader(render_csv(table.columns).splitlines(keepends=True)))
    assert rows == [[cell] for cell in ("'=x", "'=1+1", "'@a", "' -1+1", "<10", "-1", 'a,"b"\n', "", "-0.1")]


async def test_node_returns_columns_and_details(call, file):
    node = Node(file)
    tables, found = await call(lambda: (node.result("breast"), node.result_details("breast")))
    assert tables["cox"]["ratio"][1] == pytest.approx(1.513, abs=1e-3)
    assert (found["cox"]["events"], found["cox"]["rows"], found["cox"]["sites"]) == (1272, 2982, "node0, node1, node2")


async def test_node_reports_failed_tables(call, file, caplog):
    with caplog.at_level(logging.WARNING):
        tables = await call(lambda: Node(file).result("partly"))
    assert tables["logistic"] == {"error": [FAILED.error]}
    assert FAILED.error in caplog.text
    with pytest.raises(OperatorError, match=FAILED.error):
        await call(lambda: Node(file).result("separated"))


async def test_node_finds_no_models_in_an_analysis(call, file):
    node = Node(file)
    assert await call(lambda: (node.models("breast"), list(node.watch("breast")))) == ([], [])
    assert [row["study"] for row in await call(node.studies) if not row["is_analysis"]] == ["loans"]
    with pytest.raises(OperatorError, match="study result breast"):
        await call(lambda: node.weights("breast", 1))
