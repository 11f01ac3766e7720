"""The problems and notes of a study: from its replicated state, from the stall detector, and from local faults."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import Monotonic, compute_digest
from appliance.federation.studies.site_metrics import SiteHistory
from appliance.federation.studies.state import PAUSED_AFTER_FAILURES, Progress, StudyState
from appliance.node.status.cluster_health import spare_sites
from appliance.node.status.data_warnings import DataWarning, data_fault
from appliance.node.status.study_details import norm_limit_view
from appliance.node.status.study_findings import has_unchanged_weights, is_without_metrics, study_findings
from appliance.node.status.study_stalls import StudyStallDetector, stall_limit_s
from appliance.protocol.model_metadata import CountedRounds, Metrics, Norms, SiteReport
from appliance.protocol.settings import Aggregation, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.methods.builder import describe_methods
from appliance.sdk.model_versions import resolve_alias
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import SiteView, StallView, StudyDetails
from tests.end_to_end.browser.scenes import NODES, healthy, study
from tests.unit.node.status.study_problems_helpers import METRICS, ROUNDS, trained


def kinds(state: StudyState) -> list[str]:
    return [problem.kind for problem in study_findings(state, 3)[0]]


def test_settings_without_effect_are_problems_after_three_rounds() -> None:
    assert kinds(trained(Rounds(patience=2))) == []
    assert kinds(trained(Rounds(patience=2), None, versions=3)) == []
    assert kinds(trained(Rounds(patience=2), None)) == ["no-metrics"]
    assert [len(each) for each in study_findings(trained(Rounds(), None), 3)] == [0, 1], "only a note without patience"
    assert kinds(trained(Rounds(watch="auroc"))) == ["watch-undefined"]
    assert kinds(trained(judged=Metrics(0.0, 1e15 / 3, 100))) == ["diverged"]
    assert kinds(trained(judged=Metrics(0.0, 0.3, 100))) == [], "a task without an accuracy"


def of_script(state: StudyState, metrics: tuple[str, ...] = ()) -> StudyState:
    script = replace(state.study, task=TaskSettings(name="script"))
    return StudyState(script, replace(state.initial, metrics=metrics), "node0", 0.0, models=state.lineage.models)


def test_a_script_that_declares_no_metrics_is_not_told_to_get_some() -> None:
    state = trained(judged=None)
    assert is_without_metrics(of_script(state))
    assert study_findings(of_script(state), 3) == ([], [])
    assert len(study_findings(of_script(state, ("dice",)), 3)[1]) == 1
    assert kinds(of_script(trained(Rounds(patience=2), None))) == ["no-metrics"]
    assert not is_without_metrics(of_script(trained()))


def test_the_best_model_of_a_study_without_metrics_is_the_latest() -> None:
    view = replace(study("digits"), model=healthy().model, best=None, is_without_metrics=True)
    assert resolve_alias("best", view) == view.model.version


@pytest.mark.parametrize(("loss", "notes"), [(0.2, 0), (0.3, 0), (0.4, 1)])
def test_a_finished_script_has_a_note_if_its_last_model_is_worse_than_the_initial_one(loss: float, notes: int) -> None:
    template = of_script(trained(Rounds(watch="loss")))
    *models, last = template.lineage.models
    final_evaluation = replace(last, judged=Metrics(0.9, loss, 100), updates=0, digest=last.base)
    state = StudyState(template.study, template.initial, "node0", 0.0, models=[*models, final_evaluation])
    state.state = "finished"
    assert len(study_findings(state, 3)[1]) == notes


def with_digests(contents: str, study: Study | None = None) -> StudyState:
    """Return a study with one model for each character. An upper-case one is a rollback."""
    template = trained(versions=len(contents))
    digests = [compute_digest(content.lower().encode()) for content in contents]
    models = [replace(template.lineage.models[0], digest=digests[0])]
    for version in range(1, len(contents)):
        model = replace(template.lineage.models[version], digest=digests[version], base=digests[version - 1])
        if contents[version].isupper():
            model = replace(model, rolled_back_to=0, updates=0)
        models.append(model)
    return StudyState(study or template.study, template.initial, "node0", 0.0, models=models)


@pytest.mark.parametrize(
    ("contents", "is_reported"),
    [("aaaa", True), ("aaAaa", True), ("aaa", False), ("aaaab", False), ("abbbbb", False), ("abAaaa", False)],
)
def test_unchanged_weights_are_a_problem_only_if_no_round_has_changed_them(contents, is_reported):
    assert ("weights-unchanged" in kinds(with_digests(contents))) == is_reported


def test_unchanged_weights_are_found_despite_a_server_optimizer_but_not_in_an_evaluation():
    adaptive = Study("digits", aggregation=Aggregation(strategy="fedavgm"))
    assert kinds(with_digests("abbbb", adaptive)) == ["weights-unchanged"]

    evaluation = with_digests("aa", Study("digits", rounds=Rounds(last=0), initial="study:other"))
    evaluation.state = "finished"
    assert evaluation.study.is_evaluation_only
    assert "no weight" not in str(study_findings(evaluation, 3))


@pytest.mark.parametrize(("norm", "is_reported"), [(0.0, True), (0.5, False)])
def test_shared_norms_show_that_only_statistics_have_changed(norm, is_reported):
    state = with_digests("abcd")
    reports = {"node0": SiteReport(100, norms=Norms(0.0, 1.0)), "node1": SiteReport(100, norms=Norms(norm, 1.0))}
    state.progress = Progress(sites=SiteHistory(reports=dict.fromkeys(range(3), reports)))
    assert ("weights-unchanged" in kinds(state)) == is_reported


def test_finished_study_with_unchanged_weights_says_so_instead_of_lacking_an_evaluation():
    state = with_digests("aa")
    state.state = "finished"
    view = replace(healthy().studies[0], name="digits", has_unchanged_weights=has_unchanged_weights(state))
    assert "no weight" in healthy(study="digits", studies=[view]).trend


def test_study_of_one_round_lacks_metrics_only_without_a_final_evaluation() -> None:
    state = trained(Rounds(last=1), None, versions=2)
    assert study_findings(state, 3) == ([], [])
    state.state = "finished"
    assert len(study_findings(state, 3)[1]) == 1


def test_automatic_pause_is_problem_with_last_reason() -> None:
    state = trained(rolled_back_to=2, because="the sum is not finite")
    state.state, state.state_reason = "paused", "an operator at node1 paused it"
    assert kinds(state) == []
    state.state_reason = PAUSED_AFTER_FAILURES
    [problem] = healthy(studies=[study(state="paused", problems=study_findings(state, 3)[0])]).problems
    assert (problem.command, problem.stops) == ("p2pfl-node study resume digits", True)
    assert "the sum is not finite" in problem.what


def test_site_with_a_large_update_is_named_although_nothing_limits_it():
    state = trained()
    norms = {"node0": Norms(1.0), "node1": Norms(1.0), "node2": Norms(16.0)}
    reports = {site: SiteReport(100, None, each, min_limits=each) for site, each in norms.items()}
    state.progress = Progress(sites=SiteHistory({2: reports}))
    problems, _ = study_findings(state, 3)
    assert [(each.kind, each.node) for each in problems] == [("large-update", "node2")]
    assert norm_limit_view(state) is None

    history = state.progress.sites.with_large_updates(2, state.study)
    state.progress = Progress(sites=SiteHistory(large=history.large))  # the reports are no longer retained
    state.state = "finished"
    assert any("node2" in note for note in study_findings(state, 3)[1])


def test_limit_that_acted_in_a_stored_study_without_the_key_is_in_its_methods():
    state = trained()
    norms = {"node0": Norms(1.0), "node1": Norms(1.0), "node2": Norms(16.0)}
    reports = {site: SiteReport(100, None, each) for site, each in norms.items()}
    state.progress = Progress(sites=SiteHistory({1: reports, 2: reports}))
    limit = norm_limit_view(state)
    assert limit.sites == {"node2": CountedRounds(count=2, first=2, last=3)}

    methods = describe_methods(StudyDetails(study(), state.study, state.digest, "node0", 0.0, norm_limit=limit))
    assert "node2" in dict(methods.model)["Norm limit"]


def test_limited_site_is_problem_until_study_ends_and_heavy_site_is_no_finding() -> None:
    state = trained()
    reports = {
        "node0": SiteReport(900, METRICS, Norms(1.0)),
        "node1": SiteReport(100, None, Norms(1.0)),
        "node2": SiteReport(100, None, Norms(128.0)),
    }
    state.progress = Progress(sites=SiteHistory({2: reports}))
    problems, notes = study_findings(state, 3)
    assert ([(each.kind, each.node) for each in problems], len(notes)) == ([("update-limited", "node2")], 1)
    state.state = "finished"
    assert study_findings(state, 3) == ([], [problems[0].what, *notes])


def stalls(status: Status) -> dict[str, StallView]:
    detector = StudyStallDetector(Monotonic(0.0))
    for now in (0.0, stall_limit_s(ROUNDS), stall_limit_s(ROUNDS) + 1):
        assert not detector.stalls
        detector.observe(status, {each.name: ROUNDS for each in status.studies}, Monotonic(now))
    return detector.stalls


def test_study_without_model_stalls_with_unknown_cause() -> None:
    first = study(state="waiting", version=None)
    stall = stalls(healthy(studies=[first, study("next", "waiting", version=None, behind=["digits"])]))
    assert stall == {"digits": StallView(stall_limit_s(ROUNDS) + 1)}
    status = healthy(studies=[replace(first, stall=stall["digits"])])
    assert [(each.kind, each.waits_for, each.stops) for each in status.problems] == [("study-stalled", [], True)]


def test_cohort_member_outside_training_hours_is_no_problem() -> None:
    sites = {**healthy().sites, "node1": SiteView.missing("hours")}
    status = healthy(sites=sites, studies=[study(needs=3, cohort=list(NODES))])
    assert (stalls(status), status.problems, spare_sites(status, status.studies[0])) == ({}, [], -1)


def test_only_cohort_members_block_training() -> None:
    peers = {**healthy().peers, "node4": "down"}
    status = healthy(peers=peers, studies=[study(needs=3, cohort=list(NODES[:4]))])
    assert (spare_sites(status, status.studies[0]), [each.stops for each in status.problems]) == (0, [False])


def test_stalled_training_is_not_said_to_tolerate_failures() -> None:
    assert healthy().outlook[0].startswith("Training")
    status = healthy(studies=[study(rejection="the model is invalid")])
    assert [each.kind for each in status.problems] == ["result-rejected"]
    assert not status.outlook[0].startswith("Training")


def test_data_fault_separates_findings_from_advice() -> None:
    first = DataWarning("a", "in the study a, x differs", "check the unit; then restart")
    fault = data_fault([first, DataWarning("b", "in the study b, y differs", "check the labels")])
    [problem] = healthy(faults=[fault]).problems
    assert [text in problem.what for text in ("x differs", "y differs", "unit", "labels")] == [True, True, False, False]
    assert all(text in problem.todo for text in ("unit", "restart", "labels"))


@pytest.mark.parametrize(("later", "named"), [("waiting", []), ("training", ["node1"])])
def test_site_that_finished_once_is_awaited_only_if_it_trains_again_without_end(later, named):
    detector, limit_s = StudyStallDetector(Monotonic(0.0)), stall_limit_s(ROUNDS)
    for now, (one, others) in enumerate([("training",) * 2, ("finished",) * 2, (later, "waiting"), (later, "waiting")]):
        sites = {node: SiteView(one if node == "node1" else others) for node in NODES}
        status = healthy(studies=[replace(study(needs=len(NODES)), sites=sites)])
        detector.observe(status, {"digits": ROUNDS}, Monotonic(now * limit_s))
    assert detector.stalls["digits"].waits_for == named
