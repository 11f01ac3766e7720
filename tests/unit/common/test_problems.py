"""The table of problems, and the page that is generated from it."""

from string import Formatter

import pytest

from appliance.common.problems import faults
from appliance.node.status.problem_views import report
from appliance.system.files import TRAINER_SERVICE_DIR
from docs.generate_problems import PAGE, SOURCE, TOPICS, list_problems, name_problems, render

PROBLEMS = [problem for topic in TOPICS.values() for problem in list_problems(topic)]


def test_page_is_current():
    page = PAGE.read_text(encoding="utf-8")
    assert page == render(page), "run: make generate"


def test_every_example_belongs_to_one_problem():
    names = [name for topic in TOPICS.values() for name in name_problems(topic)]
    assert [name for name in SOURCE["examples"] if names.count(name) != 1] == []


def test_page_has_every_kind_and_every_explanation():
    page = PAGE.read_text(encoding="utf-8")
    headings = [f"### `{problem.kind}`" for problem in PROBLEMS if "{" not in problem.kind]
    assert [text for text in (*headings, *SOURCE["explanations"].values()) if text not in page] == []


def test_restore_fault_names_the_command_that_tests_connections():
    assert faults.RESTORED.command == "p2pfl-node check --peers"
    assert faults.RESTORED.line.endswith(faults.RESTORED.command)
    assert "member recover" in faults.RESTORED_ALONE.remedy


def test_checkpoint_fault_points_to_the_disk_of_the_trainer():
    assert faults.ERRORS["checkpoint"].service_command == f"df -h {TRAINER_SERVICE_DIR}"


@pytest.mark.parametrize("problem", PROBLEMS, ids=lambda problem: problem.kind)
def test_problem_has_a_remedy_and_leaves_its_facts_unchanged(problem):
    names = {name for text in problem for _, name, _, _ in Formatter().parse(text) if name}
    view = report(problem, **dict.fromkeys(names, "{x}"))
    assert view.todo
    assert view.what.count("{x}") == problem.message.count("{")
