"""The review says what applies to this site, whatever another member has put into the study."""

import pytest
from msgspec.structs import replace

from appliance.common.invisible_characters import is_visible
from appliance.protocol.guarantee import Guarantee
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.sdk.review.builder import build_review
from appliance.sdk.views.studies import ExposureView, SiteView
from tests.unit.node.api.entries import LOANS, details

SUMMED = replace(LOANS, privacy=Privacy("sum", sites=("node0", "node1", "node2")))


def with_view(study, **changes):
    found = details(study)
    return replace(found, view=replace(found.view, **changes))


def text_of(review, *keys):
    sections = [section for section in review.sections if section.key in keys]
    return " ".join(text for section in sections for topic in section.topics for text in topic.texts)


@pytest.mark.parametrize(
    ("changes", "verbs"),
    [
        ({"sites": {"node0": SiteView.missing("approval")}}, ["approve", "refuse"]),
        ({"sites": {"node0": SiteView.missing("refused")}}, ["approve"]),
        ({"sites": {"node0": SiteView.missing("task")}}, ["refuse"]),
        ({"sites": {}}, []),
        ({"state": "finished"}, []),
        ({"is_archived": True}, []),
    ],
)
def test_commands_offer_only_the_decisions_that_remain(changes, verbs):
    review = build_review(with_view(LOANS, **changes), [], "node0")
    assert [each.command.split()[2] for each in review.commands] == verbs


@pytest.mark.parametrize(
    ("rounds", "sends"), [(Rounds(), True), (Rounds(last=0), False), (Rounds(validation_only=("node0",)), False)]
)
def test_update_and_its_risks_appear_only_if_this_site_trains(rounds, sends):
    study = replace(LOANS, privacy=Privacy("sum", site_metrics="shared"), rounds=rounds)
    review = build_review(details(study), [], "node0")
    for key in ("shared", "risks"):
        assert ("this site's update" in text_of(review, key).lower()) is sends


@pytest.mark.parametrize("name", ["ann", "script", "ours:make"])
def test_only_a_built_in_task_is_said_to_send_no_rows(name):
    review = build_review(details(replace(LOANS, task=TaskSettings(name))), [], "node0")
    assert ("No rows" in str(review.summary)) is (name == "ann")


@pytest.mark.parametrize("site", ["node0", "node3"], ids=["added", "left out"])
def test_exposed_site_reads_why_it_is_asked_and_can_approve(site):
    exposure = ExposureView(site=site, study="earlier", is_left_out=site == "node3", contents=["column sums"])
    review = build_review(replace(with_view(SUMMED, sites={"node0": SiteView("waiting")}), exposure=exposure), [], site)
    summary = {topic.heading: " ".join(topic.texts) for topic in review.summary}
    assert "earlier" in summary["unusual"]
    assert "each column" in summary["main risk"]
    assert [each.command.split()[2] for each in review.commands] == ["approve", "refuse"]


@pytest.mark.parametrize("task", [LOANS.task, TaskSettings("statistics", kind="analysis")], ids=lambda task: task.name)
@pytest.mark.parametrize("key", ["label", "classes", "where", "derived", "trees", "analyses", "expect", "\u3164"])
@pytest.mark.parametrize("value", [1, "a\u202e\n", [{}], {"a\ufe0f": {"b": []}}])
def test_invalid_options_give_a_review_of_visible_text(task, key, value):
    task = replace(task, options={**task.options, key: value})
    study = replace(SUMMED, task=task, rounds=Rounds())
    review = build_review(with_view(study, awaits_approval=True), [], "node0")
    assert is_visible(text_of(review, "shared", "risks", "work", "sites"))
    assert all(is_visible(text) for topic in review.summary for text in topic.texts)


def test_proposal_lists_the_column_statistics_before_it_has_an_initial_model():
    proposal = replace(with_view(LOANS, proposal="pending"), columns=0)
    assert "sum of squares" in text_of(build_review(proposal, [], "node0"), "shared")


def test_proposed_analysis_names_the_sites_of_its_settings():
    study = replace(SUMMED, task=TaskSettings("statistics", kind="analysis"), rounds=Rounds())
    proposal = with_view(study, proposal="pending", sites={"node0": SiteView.missing("approval")})
    assert "node2" in str(build_review(proposal, [], "node0").summary)


@pytest.mark.parametrize("trusted", [False, True])
def test_analysis_promises_to_hide_a_site_only_without_trusted_sites(trusted):
    task = TaskSettings("statistics", kind="analysis")
    study = replace(SUMMED, task=task, rounds=Rounds(), privacy=replace(SUMMED.privacy, trusted_sites=trusted))
    text = text_of(build_review(details(study), [], "node0"), "shared")
    assert "not only the result. That includes" in text
    assert ("hides each site's part" in text) is not trusted


@pytest.mark.parametrize(
    "task",
    [
        TaskSettings("tabular", options={"label": "y", "classes": ["0", "1"], "numbers": ["x"], "held_out": 0.2}),
        TaskSettings("image-classification", options={"classes": ["a", "b"], "held_out": 0.2}),
    ],
    ids=["table", "images"],
)
@pytest.mark.parametrize("last", [0, 5])
def test_only_a_training_site_is_told_of_a_split(task, last):
    study = replace(SUMMED, task=task, rounds=Rounds(last=last, validation_only=("node2",)))

    def mentions_split(site):
        review = build_review(details(study), [], site)
        summary = " ".join(text for topic in review.summary for text in topic.texts)
        text = summary + text_of(review, "overview", "shared", "work")
        return "20 %" in text or "set aside" in text

    assert mentions_split("node0")
    assert not mentions_split("node2")


@pytest.mark.parametrize("state", ["training", "finished"])
def test_review_has_this_sites_decision_and_the_way_to_withdraw(state):
    sites = {"node0": SiteView("waiting"), "node1": SiteView.missing("refused"), "node2": SiteView.missing("approval")}
    found = replace(with_view(SUMMED, state=state, sites=sites), approved_by=["node0"], refused_by=["node1"])
    approving, refusing, undecided = (build_review(found, [], site) for site in sites)

    assert "approved" in approving.decision
    assert [step.command for step in approving.commands] == ["p2pfl-node study refuse loans"]
    assert "refused" in refusing.decision
    assert next(topic for topic in refusing.summary if topic.heading == "you send").texts[0].startswith("Nothing")
    assert bool(undecided.decision) == (state == "finished")


def test_double_quote_in_a_setting_is_not_escaped_like_an_invisible_character():
    review = build_review(details(replace(SUMMED, description='the "frail" group')), [], "node0")

    assert 'the \\"frail\\" group' in review.settings


@pytest.mark.parametrize("unit", ["person", "row"])
def test_review_names_the_privacy_unit_of_each_site(unit):
    study = replace(LOANS, privacy=Privacy("sum", epsilon=3.0))
    found = with_view(study, sites={"node0": SiteView("training"), "node1": SiteView("training")})
    review = build_review(replace(found, privacy_units={"node0": unit, "node1": "file"}), [], "node0")

    assert f"about one {unit}" in text_of(review, "shared")
    assert f"for each {unit}" in text_of(review, "sites")
    assert "for each file" in text_of(review, "sites")


def test_review_does_not_show_earlier_spending_for_rows_as_for_persons():
    study = replace(LOANS, initial="study:earlier", privacy=Privacy("sum", epsilon=3.0))
    guarantee = Guarantee(kind="private", epsilon=3.0, delta=1e-5, units={"node0": ("row",)})
    found = replace(with_view(study, guarantee=guarantee), privacy_units={"node0": "person"})
    assert "each row" in text_of(build_review(found, [], "node0"), "shared")
