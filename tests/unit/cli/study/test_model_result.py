"""``study result`` for a study that trains or evaluates a model, against a fake node."""

import asyncio
import csv
import json
import re
import sys
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.cli.report.html_file import render_report
from appliance.cli.shared.summary_output import print_summary
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from p2pfl_node import Node
from tests.end_to_end.browser import study_scenes
from tests.ports import free_ports
from tests.unit.node.api.entries import LOANS
from tests.unit.node.api.fake import served

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    [file] = create_cluster(tmp_path_factory.mktemp("result") / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
    return file


@pytest.fixture
def node():
    return study_scenes.validated()


@pytest.fixture
def command(file, node):
    async def run(*arguments):
        words = ["study", "result", "--config", str(file), *map(str, arguments)]
        async with served(node, file.parent / "state"):
            return await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)

    return run


def read_rows(path):
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


async def test_out_writes_the_summary_with_all_digits(command, node, tmp_path):
    result = await command("mortality", "--json", "--out", tmp_path)
    assert result.exit_code == 0
    assert json.loads((tmp_path / "result.json").read_text()) == json.loads(result.stdout)

    aurocs = [row for row in read_rows(tmp_path / "performance.csv") if row["metric"] == "auroc"]
    expected = {group.name: group.estimates["auroc"].lower for group in node.summaries["mortality"].groups}
    assert {row["name"]: float(row["lower"]) for row in aurocs} == expected
    assert read_rows(tmp_path / "predictors.csv")[0]["unit"] == "years"
    assert [row["class"] for row in read_rows(tmp_path / "classes.csv")] == ["no", "yes"]


async def test_files_have_the_shared_notes_but_no_path(command, tmp_path):
    await command("mortality", "--out", tmp_path)
    assert "The data of east changed" in (tmp_path / "notes.csv").read_text()
    for path in tmp_path.iterdir():
        assert not re.search("/srv/|/home/", path.read_text()), path


async def test_withheld_total_is_in_no_file(command, node, tmp_path):
    study_scenes.withhold_total(node, "mortality")
    assert (await command("mortality", "--out", tmp_path)).exit_code == 0

    report = (tmp_path / "report.html").read_text()
    snapshot = json.loads(re.findall("<script[^>]*>(.*?)</script>", report, re.DOTALL)[0])
    assert (list(snapshot["study"]["best"]["metrics"]), snapshot["curves"]) == (["samples"], [])
    assert not (tmp_path / "classes.csv").exists()
    assert [path.name for path in tmp_path.glob("*.svg")] == ["calibration.svg"]
    assert not re.search("(External|All) sites[^<]* rows", (tmp_path / "calibration.svg").read_text())
    assert {row["name"] for row in read_rows(tmp_path / "performance.csv") if row["value"]} == {"internal"}


@pytest.mark.parametrize("is_withheld", [False, True])
async def test_note_says_why_plots_are_missing(command, node, tmp_path, is_withheld):
    if is_withheld:
        study_scenes.withhold_total(node, "mortality")
    summary = node.summaries["mortality"]
    node.summaries["mortality"] = replace(summary, groups=[replace(each, calibration=[]) for each in summary.groups])

    result = await command("mortality", "--out", tmp_path)

    assert "roc.svg" in result.stderr
    assert ("withheld" in result.stderr, not list(tmp_path.glob("*.svg"))) == (is_withheld, is_withheld)


async def test_caption_of_the_curves_counts_rounds_like_their_axis(command, tmp_path):
    await command("mortality", "--out", tmp_path)
    assert re.search(r"best model[^<]* round \d", (tmp_path / "curves.svg").read_text())


async def test_curves_omit_versions_with_other_validation_rows(command, node, tmp_path):
    index, other = next(
        (i, each) for i, each in enumerate(node.entries) if (each.study, each.version) == ("mortality", 3)
    )
    node.entries[index] = replace(other, metrics=replace(other.metrics, samples=other.metrics.samples - 170))
    await command("mortality", "--out", tmp_path)

    report = (tmp_path / "report.html").read_text()
    snapshot = json.loads(re.findall("<script[^>]*>(.*?)</script>", report, re.DOTALL)[0])
    plotted = {point["version"] for point in snapshot["curves"] if "metrics" in point}
    assert plotted & {2, 3, 4} == {2, 4}
    assert snapshot["curves_note"]


async def test_plots_stand_alone_and_keep_names_as_text(command, node, tmp_path):
    await command("hostile", "--out", tmp_path)

    texts = {}
    for path in tmp_path.glob("*.svg"):
        elements = list(ElementTree.parse(path).iter())  # noqa: S314 - the product's own output
        links = [value for element in elements for name, value in element.attrib.items() if name.endswith("href")]
        assert all(link.startswith("#") for link in links)
        assert not any(element.tag.endswith(("script", "image")) for element in elements)
        texts[path.stem] = " ".join(element.text or "" for element in elements if element.tag.endswith("}text"))

    assert texts.keys() == {"curves", "roc", "calibration"}
    assert node.summaries["hostile"].groups[-1].estimates["auroc"].interval_text in texts["roc"]
    assert "</script>" in texts["calibration"]


async def test_without_matplotlib_the_tables_are_written_and_the_plots_are_missed(command, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    result = await command("mortality", "--out", tmp_path)
    assert "matplotlib" in result.stderr
    assert (tmp_path / "methods.csv").exists()
    assert not list(tmp_path.glob("*.svg"))


async def test_out_names_the_variants_and_says_that_arguments_may_hold_paths(command, node, tmp_path):
    sweep = study_scenes.sweep()
    node.details += sweep.details
    node.entries += sweep.entries

    result = await command("base", "--out", tmp_path)

    methods = {row["item"]: row["description"] for row in read_rows(tmp_path / "methods.csv")}
    assert methods["Script"] == "train.py --epochs 10 --lr 0.01"
    assert "--lr 0.1" in methods["Variant fast"]
    assert sweep.summary("fast").groups[0].estimates["auroc"].interval_text in methods["Variant fast"]
    assert "AUROC" not in methods["Variant fewer"], "it has other sites"
    assert "paths" in result.stderr


async def test_names_are_no_formulas_in_csv(command, tmp_path):
    await command("hostile", "--out", tmp_path)
    assert read_rows(tmp_path / "predictors.csv")[0]["name"] == "'@SUM(A1)"
    methods = {row["item"]: row["description"] for row in read_rows(tmp_path / "methods.csv")}
    assert methods["Outcome"] == "'=1+1"


async def test_without_out_it_prints_each_group_and_site(command, node):
    result = await command("mortality")
    summary = node.summaries["mortality"]
    for performance in (*summary.groups, *summary.by_site):
        assert performance.estimates["auroc"].interval_text in result.stdout
    assert max(map(len, result.stdout.splitlines())) <= 80


async def test_out_only_names_the_report(command, tmp_path):
    result = await command("mortality", "--out", tmp_path)
    assert result.stdout == ""
    assert str(tmp_path / "report.html") in result.stderr


async def test_false_row_count_is_in_the_table_of_sites(command, node):
    results = node.details[0].view.site_results
    results["east"] = replace(results["east"], samples=9_000_000, share=0.99)
    assert re.search(r"(?m)^east +9,000,000 +99", (await command("mortality")).stdout)


async def test_notes_are_shown_with_the_figures_that_they_concern(command, node, tmp_path, capsys):
    notes = ["MAIN", "DETAIL", "METHOD"]
    summary = replace(node.summaries["mortality"], notes=notes, detail_notes=["DETAIL"], method_notes=["METHOD"])
    node.summaries["mortality"] = summary

    print_summary(summary, is_complete=False)
    short = capsys.readouterr().out
    complete = (await command("mortality")).stdout
    await command("mortality", "--out", tmp_path)

    assert [note for note in notes if note in short] == ["MAIN"]
    assert "study result mortality" in short
    assert [note for note in notes if note in complete] == ["MAIN", "DETAIL"]
    assert [row["note"] for row in read_rows(tmp_path / "notes.csv")] == notes


async def test_archived_study_has_a_report(command, node, tmp_path):
    archived = node.details.pop(0)
    node.archived_studies = lambda: [replace(archived, view=replace(archived.view, is_archived=True))]
    assert (await command("mortality", "--out", tmp_path)).exit_code == 0
    assert archived.digest in (tmp_path / "report.html").read_text()


async def test_table_of_an_earlier_result_is_reported(command, tmp_path):
    (tmp_path / "importance.csv").touch()
    assert "importance.csv" in (await command("mortality", "--out", tmp_path)).stderr


@pytest.mark.parametrize("state", ["training", "finished"])
@pytest.mark.parametrize("option", ["--json", "--out={}"])
async def test_study_without_an_evaluated_model_fails_and_writes_nothing(command, node, tmp_path, state, option):
    node.put(LOANS, study_scenes.history(2, lambda _: None), state=state)
    result = await command("loans", option.format(tmp_path / "out"))
    assert (result.exit_code, result.stdout) == (1, "")
    assert "evaluated model" in result.stderr
    assert not (tmp_path / "out").exists()


def test_report_links_every_module_and_nothing_ends_its_script_early():
    text = "</script><!--<script>\u2028{policy}"
    page = render_report({"text": text}).decode()
    snapshot, script = re.findall("<script[^>]*>(.*?)</script>", page, re.DOTALL)
    assert json.loads(snapshot) == {"text": text}
    assert not re.search("^(import|export) |<!--|<script", script, re.MULTILINE)


@pytest.mark.parametrize("epsilon", [None, 3.0])
async def test_first_page_marks_noisy_rows_and_names_the_group(command, node, tmp_path, epsilon):
    found = next(each for each in node.details if each.study.name == "mortality")
    privacy = replace(found.study.privacy, epsilon=epsilon)
    view = replace(found.view, epsilon=epsilon)
    node.details = [replace(found, study=replace(found.study, privacy=privacy), view=view)]
    await command("mortality", "--out", tmp_path)

    report = (tmp_path / "report.html").read_text()
    snapshot = json.loads(re.findall("<script[^>]*>(.*?)</script>", report, re.DOTALL)[0])
    facts = dict(snapshot["abstract"])
    assert "patient" in facts["Groups"]

    _, _, weights = (await command("mortality")).stdout.partition("Training rows")
    for text in (facts["Training rows"], weights):
        assert ("noise" in text) == (epsilon is not None)


async def test_python_report_warns_only_of_a_problem(file, node, tmp_path, caplog):
    (tmp_path / "importance.csv").touch()
    async with served(node, file.parent / "state"):
        await asyncio.to_thread(Node(file).report, "mortality", tmp_path)

    [warning] = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert "importance.csv" in warning
    assert not re.search("report.html|JSON", warning)
