"""What is said of studies: what is trained, why nothing is, and who has to approve what."""

import pytest
from msgspec.structs import replace

from appliance.common.absence import ABSENCE_TEXTS, STUDY_REFUSED_TEXT
from appliance.operator.views import ProblemView, SiteView, Status, StudyView
from tests.browser.scenes import NODES, healthy, study


def _resting(*studies: StudyView, **changes: object) -> Status:
    """Return a cluster in which no round is open."""
    return healthy(studies=list(studies), sites=dict.fromkeys(NODES, SiteView("waiting")), **changes)


def _asking(
    name: str = "loans",
    *,
    lacks: int = 2,
    undecided: tuple[str, ...] = ("node1", "node2", "node3"),
    refused: tuple[str, ...] = (),
    age_s: float = 7400.0,
) -> StudyView:
    """Return a study that waits for approvals."""
    text = "waits for approvals: it has 1 of 3"
    made = study(name, "waiting", text, version=None, lacks=lacks, undecided=undecided, refused=refused)
    return replace(made, age_s=age_s)


PAUSED = study("sepsis", "paused")
FINISHED = study("digits", "finished")


@pytest.mark.parametrize(
    ("studies", "verdict", "underway"),
    [
        ([], "There is no study.", "There is nothing to train. p2pfl-node study start FILE starts a study."),
        (
            [FINISHED],
            "All studies are finished.",
            "No study is left to train. p2pfl-node study start FILE starts the next one.",
        ),
        (
            [FINISHED, PAUSED],
            "Training is paused.",
            "sepsis is paused. p2pfl-node study resume sepsis lets it go on.",
        ),
        ([PAUSED, _asking(age_s=1.0)], "Nothing trains yet.", "loans waits for approvals."),
        (
            [FINISHED, study("loans", "waiting", version=None)],
            "All is well.",
            "The first model of loans is on its way.",
        ),
        ([FINISHED, study("loans", "waiting")], "All is well.", "loans comes next."),
        ([study()], "All is well.", "Round 64 comes next."),
    ],
)
def test_what_is_trained_or_why_nothing_is(studies: list[StudyView], verdict: str, underway: str) -> None:
    status = _resting(*studies)
    assert (status.verdict, status.underway) == (verdict, underway)
    assert status.problems == []


def test_the_first_study_of_a_new_cluster_needs_nobody() -> None:
    status = _resting(model=None, judged=None, best=None, is_beginning=True)
    assert (status.verdict, status.underway) == ("All is well.", "The first model is on its way.")


def test_after_the_last_round_the_sites_only_judge() -> None:
    assert healthy(studies=[study(is_ending=True)]).underway == "Round 64: the sites judge the last model."


def test_a_study_that_only_judges_waits_for_all_that_have_not_refused() -> None:
    sites = {
        "node0": SiteView("finished"),
        "node1": SiteView("training"),
        "node2": SiteView("missing", ABSENCE_TEXTS["down"]),
        "node3": SiteView("missing", STUDY_REFUSED_TEXT),
    }
    status = healthy(studies=[replace(study(is_ending=True), only_judges=True, sites=sites)])
    assert status.underway == "Round 64: 1 of 3 have judged the model, not yet node1 and node2."
    assert status.trend == "Nothing is trained: the sites judge a finished model."


def _asked(*studies: StudyView) -> list[ProblemView]:
    return healthy(studies=[study(), *studies]).problems


def test_a_study_that_lacks_approvals_says_where_to_type_what() -> None:
    first, second = _asked(_asking(), _asking("sepsis", lacks=3))
    assert (first.kind, first.study, first.stops) == ("approvals", "loans", False)
    assert first.what == "The study loans waits for approvals: it has 1 of 3."
    assert first.todo == "Look at it there (p2pfl-node study show loans), then approve or refuse it."
    assert (first.on, second.on) == ("2 of node1, node2 and node3", "node1, node2 and node3")
    assert first.command == "p2pfl-node study approve loans"
    assert first.key != second.key


def test_a_study_that_most_have_refused_is_to_be_stopped() -> None:
    [problem] = _asked(_asking(undecided=("node1",), refused=("node2", "node3")))
    assert problem.command == "p2pfl-node study stop loans"


def test_a_study_that_needs_more_sites_than_there_are_left_says_so() -> None:
    text = "waits for more sites: a round needs 4, and the cluster has 3"
    made = study("loans", "waiting", text, undecided=(), lacks=1)
    status = _resting(replace(made, needs=4, age_s=60.0), voters=["node0", "node1", "node2"])
    assert status.underway == "loans waits for more sites."
    [problem] = status.problems
    assert problem.what == f"The study loans {text}."
    assert problem.todo == "Add nodes to the cluster, or stop the study, and start one that needs fewer sites."
    assert (problem.on, problem.command) == ("any node", "p2pfl-node study stop loans")


def test_a_round_that_needs_more_sites_than_there_are_ends_nobody() -> None:
    status = healthy(studies=[replace(study(), needs=6)])
    assert status.outlook[0] == "Training goes on by itself as soon as 1 more site can take part."


def test_sites_that_accept_every_study_have_time_to_say_so() -> None:
    assert _asked(_asking(age_s=5.0)) == []
