"""Status texts about studies: the current activity, the reason for being idle, and pending approvals."""

import pytest
from msgspec.structs import replace

from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import SiteView, StudyView
from tests.end_to_end.browser.scenes import NODES, healthy, study


def _idle(*studies: StudyView, **changes: object) -> Status:
    """Return a cluster in which no round is open."""
    return healthy(studies=list(studies), sites=dict.fromkeys(NODES, SiteView("waiting")), **changes)


def _awaiting_approval(
    name: str = "loans",
    *,
    lacks: int = 2,
    undecided: tuple[str, ...] = ("node1", "node2", "node3"),
    refused: tuple[str, ...] = (),
    age_s: float = 7400.0,
) -> StudyView:
    """Return a study that waits for approvals."""
    text = "is waiting for approvals: it has 1 of 3"
    view = study(name, "waiting", text, version=None, lacks=lacks, undecided=undecided, refused=refused)
    return replace(view, age_s=age_s)


PAUSED = study("sepsis", "paused")
FINISHED = study("digits", "finished")


@pytest.mark.parametrize(
    ("studies", "verdict", "underway"),
    [
        ([], "No studies yet.", "There is nothing to train. Run p2pfl-node study start FILE to start a study."),
        (
            [FINISHED],
            "All studies are finished.",
            "No study is left to train. Run p2pfl-node study start FILE to start another.",
        ),
        (
            [FINISHED, PAUSED],
            "Training is paused.",
            "sepsis is paused. Run p2pfl-node study resume sepsis to continue.",
        ),
        ([PAUSED, _awaiting_approval(age_s=1.0)], "Not training yet.", "loans is waiting for approvals."),
        (
            [FINISHED, study("loans", "waiting", version=None)],
            "Cluster is healthy.",
            "The initial model of loans is being prepared.",
        ),
        ([FINISHED, study("loans", "waiting", "is starting")], "Cluster is healthy.", "The study loans is starting."),
        ([study()], "Cluster is healthy.", "Round 64 is next."),
    ],
)
def test_status_describes_activity_between_rounds(studies: list[StudyView], verdict: str, underway: str) -> None:
    status = _idle(*studies)
    assert (status.verdict, status.underway) == (verdict, underway)
    assert status.problems == []


def test_new_cluster_is_healthy_while_preparing_initial_model() -> None:
    status = _idle(model=None, judged=None, best=None, is_beginning=True)
    assert (status.verdict, status.underway) == ("Cluster is healthy.", "The initial model is being prepared.")


def test_final_round_is_described_as_evaluation() -> None:
    assert healthy(studies=[study(is_ending=True)]).underway == "The sites are evaluating the final model."


def test_evaluation_only_study_waits_for_all_sites_that_have_not_refused() -> None:
    sites = {
        "node0": SiteView("finished"),
        "node1": SiteView("training"),
        "node2": SiteView.missing("down"),
        "node3": SiteView.missing("refused"),
    }
    status = healthy(studies=[replace(study(is_ending=True), only_judges=True, sites=sites)])
    assert status.underway == "1 of 3 have evaluated the model, not yet node1 and node2."
    assert status.trend.startswith("Evaluation only")


def _problems(*studies: StudyView) -> list[ProblemView]:
    return healthy(studies=[study(), *studies]).problems


def test_missing_approvals_problem_names_sites_and_command() -> None:
    first, second = _problems(_awaiting_approval(), _awaiting_approval("sepsis", lacks=3))
    assert (first.kind, first.study, first.stops) == ("approvals", "loans", False)
    assert first.what == "The study loans is waiting for approvals: it has 1 of 3."
    assert "p2pfl-node study show loans" in first.todo
    assert (first.on, second.on) == ("2 of node1, node2 and node3", "node1, node2 and node3")
    assert first.command == "p2pfl-node study approve loans"
    assert first.key != second.key


def test_study_refused_by_too_many_sites_gets_stop_command() -> None:
    [problem] = _problems(_awaiting_approval(undecided=("node1",), refused=("node2", "node3")))
    assert problem.command == "p2pfl-node study stop loans"


def test_study_needing_more_sites_than_members_is_reported() -> None:
    text = "is waiting for more sites: a round needs 4, but the cluster has 3"
    view = study("loans", "waiting", text, undecided=(), lacks=1)
    status = _idle(replace(view, needs=4, age_s=60.0), voters=["node0", "node1", "node2"])
    assert status.underway == "loans is waiting for more sites."
    [problem] = status.problems
    assert problem.what == f"The study loans {text}."
    assert "Add nodes" in problem.todo
    assert (problem.on, problem.command) == ("a site of loans", "p2pfl-node study stop loans")


def test_outlook_gives_count_if_round_needs_more_sites_than_members() -> None:
    status = healthy(studies=[replace(study(), needs=6)])
    assert "1 more site can" in status.outlook[0]


def test_missing_approvals_are_not_reported_during_grace_period() -> None:
    assert _problems(_awaiting_approval(age_s=5.0)) == []
