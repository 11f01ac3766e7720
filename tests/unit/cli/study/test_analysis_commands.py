"""``study new``, ``study show`` and ``study wait`` for an analysis."""

import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.analysis.statistics.disclosure import describe_risks, describe_totals
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.cli.shared.prompts import prompt_choice
from appliance.cli.study import wait as study_wait
from appliance.common.errors import OperatorError
from appliance.drafting.analysis_from_table import AnalysisChoices, draft_statistics
from appliance.drafting.study_text import Target
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import SiteView
from appliance.study_setup.study_file import load_study, parse_study
from tests.unit.cli.study.wait_helpers import ScriptedApi, _with
from tests.unit.drafting.new_helpers import CONFIG, ROWS, draw, make_cluster, run, write_table
from tests.unit.node.api.entries import details, with_state

TABLE = {
    "patient_id": [f"P{row:05}" for row in range(ROWS)],
    "arm": draw(lambda rng: rng.choice(["drug", "placebo"]), seed=2),
    "job": ["Clerk"] * (ROWS - 1) + ["Mayor"],
    "days": [*draw(lambda rng: rng.randrange(1, 900), ROWS - 1, seed=3), 4321],
    "status": draw(lambda rng: rng.choice(["alive", "dead", "dead"]), seed=4),
}
OPTIONS = {
    "numbers": ["age", 'd "1"'],
    "categories": {"death": [0, 1]},
    "where": {"age": {"from": 18}},
    "analyses": [{"method": "summary"}, {"method": "cox", "time": 'd "1"', "event": "death", "terms": ["age"]}],
}
ANALYSIS = Study(
    "a", task=TaskSettings("statistics", "table", options=OPTIONS, kind="analysis"), privacy=Privacy("sum")
)

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_directory_with_table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])
    write_table(TABLE)


def new(*options, status=0):
    return run("study", "new", "s", "--template", "statistics", "--data", "t.csv", *options, status=status).output


@pytest.mark.parametrize(
    ("flags", "methods"),
    [
        ((), ["summary"]),
        (("--label", "y"), ["summary", "logistic"]),
        (("--label", "x", "--term", "arm"), ["summary", "linear"]),
        (("--label", "status", "--time", "days"), ["summary", "survival", "cox"]),
    ],
)
def test_new_analysis_passes_check_and_has_no_value_of_a_single_row(flags, methods):
    make_cluster()
    output = new(*flags, *CONFIG)
    options = parse_options(load_study(Path("s.toml")).task.options)
    assert [each.method for each in options.analyses] == methods
    assert "patient_id" not in {*options.numbers, *options.categories}
    assert "drug, placebo" in output
    assert not any(value in Path("s.toml").read_text() for value in ("Mayor", "4321", "P000"))
    run("check", "s.toml", *CONFIG)


@pytest.mark.parametrize(
    ("values", "flags", "expected"),
    [
        (("dead", "alive"), (), ["alive", "dead"]),
        ((2, 1), (), None),
        ((2, 1), ("--event", "1"), [2, 1]),
        (("a", "b"), ("--class", "b", "--class", "a"), ["b", "a"]),
        (("relapse", "well"), (), None),
        (("non-survivor", "survivor"), (), ["survivor", "non-survivor"]),
        *((pair, (), None) for pair in (("present", "left"), ("M", "C"), ("alive", "lost"), ("not censored", "cens"))),
    ],
)
def test_new_analysis_never_guesses_the_event_from_its_frequency(values, flags, expected):
    write_table({**TABLE, "status": [values[0]] * 150 + [values[1]] * 50})
    output = new("--label", "status", "--time", "days", *flags, status=0 if expected else 1)
    if expected is None:
        assert "--class" in output
    else:
        assert load_study(Path("s.toml")).task.options["categories"]["status"] == expected


def drafted(*flags):
    new(*flags, "--force")
    return parse_options(load_study(Path("s.toml")).task.options)


@pytest.mark.parametrize("name", ["CNSR", "censored", "alive", "event_free", "NoEvent", "is_not_dead"])
def test_flag_that_may_mean_no_event_is_asked_for(name):
    write_table({**TABLE, name: [0, 1] * 100})
    assert "--event 0" in new("--label", name, "--time", "days", status=1)
    assert drafted("--label", name, "--time", "days", "--event", "0").categories[name] == [1, 0]


def test_event_among_three_statuses_is_derived():
    write_table({**TABLE, "status": [0, 1, 2, 2] * 50})
    options = drafted("--label", "status", "--time", "days", "--event", "2")
    assert options.derived[options.analyses[-1].event].merge == [[0, 1], [2]]


def test_analyst_says_whether_codes_are_categories_and_which_is_the_reference(monkeypatch):
    write_table({**TABLE, "y": [0, 1, 1, 1, 0] * 40, "race": [1, 2, 3, 3] * 50, "sex": [1, 2] * 100})
    flags = "--label", "y", "--term", "sex", "--term", "race"
    assert "--category race" in new(*flags, status=1)
    assert drafted(*flags, "--number", "race").numbers == ["race"]
    options = drafted(*flags, "--category", "race", "--reference", "race=3")
    assert (options.categories["race"], options.analyses[0].by) == ([3, 1, 2], "sex")
    answers = iter(["none", "category", "2", "3"])
    monkeypatch.setattr("click.prompt", lambda *_, **__: next(answers))
    choices = AnalysisChoices("y", terms=["sex", "race"])
    assert (
        "race = [3, 1, 2]"
        in draft_statistics("s", Data("table", Path("t.csv")), choices, Target("table"), prompt_choice).text
    )


def test_genotypes_and_grades_are_listed_as_they_are_written():
    write_table({**TABLE, "gene": ["AA", "Aa", "aa", "unknown"] * 50, "grade": ["4-", "4", "4+", "4"] * 50})
    categories = drafted("--term", "gene", "--term", "grade").categories
    assert categories == {"gene": ["AA", "Aa", "aa", "unknown"], "grade": [4, "4+", "4-", "other"]}


@pytest.mark.parametrize(
    "flags",
    [("--term", "patient_id"), ("--term", "nothing"), ("--label", "y", "--term", "y"), ("--label", "y", "--time", "x")],
)
def test_new_analysis_refuses_an_unsuitable_column(flags):
    assert flags[-1] in new(*flags, status=1)
    assert not Path("s.toml").exists()


def test_analysis_template_pins_code_that_passes_check():
    make_cluster()
    file = Path(CONFIG[1])
    file.write_text(file.read_text().replace("[studies]\n", f'[studies]\ncode = "{Path.cwd()}"\n'))
    run("study", "new", "own-mean", "--template", "analysis", *CONFIG)
    run("check", "own-mean.toml", *CONFIG)


def analysis_details(study, sites=("node0", "node1", "node2"), **changes):
    found = details(study)
    views = dict.fromkeys(sites, SiteView("waiting"))
    return replace(found, view=with_state(found.view, is_analysis=True, model=None, best=None, sites=views, **changes))


def show(monkeypatch, *studies):
    make_cluster()
    monkeypatch.setattr(NodeApi, "studies", lambda _, **__: list(studies))
    review, _, settings = run("study", "show", "a", *CONFIG).output.partition("exactly these settings:")
    return " ".join(review.split()), settings


def test_show_lists_totals_and_other_analyses_of_the_data_and_renders_the_same_study(monkeypatch):
    options = {**OPTIONS, "where": {"age": {"from": 19}}}
    earlier = replace(ANALYSIS, name="earlier", task=replace(ANALYSIS.task, options=options))
    unrelated = replace(ANALYSIS, name="unrelated", task=replace(ANALYSIS.task, data="other"))
    others = analysis_details(earlier, ("node1", "node7"), sums=3), analysis_details(unrelated)
    review, settings = show(monkeypatch, *others, analysis_details(ANALYSIS, text="is next"))
    assert all(line in review for line in describe_totals(parse_options(OPTIONS)))
    assert all(line in review for line in describe_risks(parse_options(OPTIONS)))
    assert "earlier: age from 19; at node1 and node7" in review
    assert all(word in review for word in ("every total", "<10"))
    assert not any(word in review for word in ("unrelated", "train", "weights", "model", " round"))
    assert parse_study(settings, "shown").digest == ANALYSIS.digest
    assert "interval_s" not in settings


def test_show_warns_of_a_plugin_and_asks_no_approval_outside_the_sites(monkeypatch):
    sites = ("node1", "node2", "node3")
    study = replace(ANALYSIS, task=replace(ANALYSIS.task, name="own:run"), privacy=Privacy("sum", sites=sites))
    review, _ = show(monkeypatch, analysis_details(study, sites))
    assert all(words in review for words in ("can sum anything", "outside privacy.sites"))
    assert "study approve" not in review


@pytest.mark.parametrize("command", ["model list", "model diff 0 1", "model rollback 0", "model export 1 --out m"])
@pytest.mark.parametrize("option", [(), ("--study", "a")])
def test_model_command_on_an_analysis_points_to_its_result(monkeypatch, command, option):
    make_cluster()
    monkeypatch.setattr(NodeApi, "studies", lambda _, **__: [analysis_details(ANALYSIS)])
    assert "study result a" in run(*command.split(), *option, *CONFIG, status=1).output


@pytest.mark.parametrize(("has_result", "has_failed"), [(True, False), (True, True), (False, True), (False, False)])
def test_wait_succeeds_only_with_a_complete_result(capsys, has_result, has_failed):
    end = {"state": "finished", "text": "finished: the cause", "has_result": has_result, "has_failed": has_failed}
    api = ScriptedApi(_with(analysis_details(ANALYSIS, **end).view))
    if has_result and not has_failed:
        study_wait.follow_study(api, "a")
        assert "study result a" in capsys.readouterr().out
    else:
        with pytest.raises(OperatorError, match="the cause"):
            study_wait.follow_study(api, "a")
