"""The summary of a review shows every setting that bears on a site's privacy."""

import pytest
from msgspec.structs import replace

from appliance.protocol.guarantee import AS_REPORTED, IF_SCRIPT_COMPLIES, Guarantee
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Amends, Study
from appliance.sdk.amendments import as_amendment
from appliance.sdk.review.builder import build_review
from appliance.sdk.review.findings import LocalFindings
from appliance.sdk.views.amendments import AmendmentView, RevisionView
from appliance.sdk.views.studies import ParticipationView
from appliance.task_types.study_keys import STUDY_KEYS
from tests.unit.node.api.entries import details

OPTIONS = {"label": "died", "classes": ["0", "1"], "numbers": ["age", "weight"]}
NETWORK = Study(
    "risk", task=TaskSettings("tabular", "visits", options=OPTIONS), rounds=Rounds(last=25), privacy=Privacy("sum")
)
REGRESSION = {"method": "linear", "outcome": "weight", "terms": ["age"]}
DIGEST = "sha256:" + "0" * 64


def changed(study, key, value):
    section, _, name = key.rpartition(".")
    if not section:
        return replace(study, **{name: value})
    return replace(study, **{section: replace(getattr(study, section), **{name: value})})


def table(**options):
    return changed(NETWORK, "task.options", OPTIONS | options)


def analysis(method=REGRESSION, **options):
    options = {"numbers": ["age", "weight"], "analyses": [method], **options}
    return replace(
        NETWORK, task=TaskSettings("statistics", "visits", kind="analysis", options=options), rounds=Rounds()
    )


def summary(study, *others, identifier="", held_out=""):
    local = LocalFindings(fit="fits", identifier=identifier, validation_location=held_out)
    review = build_review(details(study), [details(other) for other in others], "node0", local)
    return {topic.heading: " ".join(topic.texts) for topic in review.summary}


PRIVATE = changed(NETWORK, "privacy.epsilon", 3.0)
EVALUATION = replace(NETWORK, initial="study:earlier", rounds=Rounds(last=0))
IMAGES = replace(NETWORK, task=TaskSettings("image-classification", options={"classes": ["benign", "malignant"]}))
PLUGIN = changed(NETWORK, "task.name", "ours:make")
REPORTING_SCRIPT = replace(PRIVATE, task=TaskSettings("script", bundle=DIGEST, options={"script": "train.py"}))
UNUSUAL = {
    "initial": (NETWORK, "weights.safetensors"),
    "task.name": (NETWORK, "script"),
    "task.code": (NETWORK, DIGEST),
    "task.bundle": (PLUGIN, DIGEST),
    "task.kind": (NETWORK, "analysis"),
    "task.options": (analysis(), analysis(REGRESSION | {"site_estimates": True}).task.options),
    "rounds.last": (NETWORK, None),
    "aggregation.norm_limit": (changed(NETWORK, "privacy.site_metrics", "shared"), True),
    "aggregation.most_drop": (NETWORK, 1.0),
    "delivery.window_s": (changed(NETWORK, "privacy.exchange", "sealed"), 0.0),
    "privacy.exchange": (NETWORK, "sealed"),
    "privacy.trusted_sites": (analysis(), True),
    "privacy.epsilon": (PRIVATE, 50.0),
    "privacy.delta": (PRIVATE, 0.01),
    "privacy.min_validation_samples": (PLUGIN, 1),
}
SHOWN = {
    "description": (NETWORK, "Mortality"),
    "task.data": (NETWORK, "biopsies"),
    "task.sums": (PLUGIN, True),
    "rounds.quorum": (NETWORK, 5),
    "rounds.rows": (EVALUATION, "unseen"),
    "rounds.validation_only": (NETWORK, ("node1",)),
    "privacy.colluding": (NETWORK, 2),
    "privacy.sites": (NETWORK, ("node1", "node2", "node3")),
    "privacy.site_metrics": (NETWORK, "shared"),
    "privacy.site_gains": (PLUGIN, "shared"),
    "privacy.mechanism": (REPORTING_SCRIPT, "dp-sgd"),
    "privacy.site_calibration": (changed(NETWORK, "privacy.site_metrics", "shared"), "shared"),
}
ONLY_IN_SETTINGS = {
    "": "name trial amends",
    "task.": "packages requirements files",
    "training.": "learning_rate epochs batch_size proximal seed steps weight_decay adam_epsilon input_l1 schedule "
    "warmup_rounds",
    "rounds.": "patience deadline_s interval_s watch better grace_s max_training_s",
    "aggregation.": "strategy attackers most_samples server_learning_rate momentum second_momentum tau",
    "delivery.": "mode compression",
    "privacy.": "lying",
}


def test_each_key_of_a_study_is_in_the_summary_or_exempt():
    exempt = {prefix + name for prefix, names in ONLY_IN_SETTINGS.items() for name in names.split()}
    assert {*UNUSUAL, *SHOWN, *exempt} == set(STUDY_KEYS)


def test_review_states_how_long_one_site_can_hold_up_the_cluster():
    study = changed(NETWORK, "rounds.max_training_s", 43200.0)
    review = build_review(details(study), [], "node0", LocalFindings(fit="fits"))
    risks = next(section for section in review.sections if section.key == "risks")
    assert any("12.2 hours" in text for topic in risks.topics for text in topic.texts)


def test_review_tells_three_guarantees_apart_and_lists_the_rules_of_a_private_script():
    def marks(study):
        review = build_review(details(study), [], "node0", LocalFindings(fit="fits"))
        text = " ".join(text for section in review.sections for topic in section.topics for text in topic.texts)
        return {mark for mark in (AS_REPORTED, IF_SCRIPT_COMPLIES, "early stopping", "not charged") if mark in text}

    assert marks(PRIVATE) == set()
    assert marks(REPORTING_SCRIPT) == {AS_REPORTED, "not charged"}
    assert marks(changed(REPORTING_SCRIPT, "privacy.mechanism", "dp-sgd")) == {IF_SCRIPT_COMPLIES, "early stopping"}


@pytest.mark.parametrize("key", UNUSUAL)
def test_weakening_key_is_unusual(key):
    study, value = UNUSUAL[key]
    assert summary(changed(study, key, value))["unusual"] != summary(study).get("unusual")


@pytest.mark.parametrize("key", SHOWN)
def test_key_changes_the_summary(key):
    study, value = SHOWN[key]
    assert summary(changed(study, key, value)) != summary(study)


@pytest.mark.parametrize("study", [NETWORK, table(model="trees"), PRIVATE, EVALUATION, IMAGES, analysis()])
def test_ordinary_study_has_nothing_unusual(study):
    topics = summary(study)
    assert "unusual" not in topics
    assert topics.keys() >= {"asked by", "rows", "columns", "you send", "seen by", "main risk", "your data"}


@pytest.mark.parametrize(
    "study",
    [
        table(where={"ward": ["icu"]}, split={"group": "case", "time": "admitted"}),
        analysis(where={"ward": ["icu"]}, per_person={"id": "case", "first": "admitted"}),
    ],
)
def test_columns_include_those_that_select_split_and_identify(study):
    columns = summary(study, identifier="patient")["columns"]
    assert all(name in columns for name in ("age", "weight", "ward", "case", "admitted", "patient"))


def test_computed_last_layer_is_among_what_is_sent():
    study = changed(IMAGES, "task.options", IMAGES.task.options | {"last_layer": "computed"})
    assert "covariance" in summary(study)["you send"]
    assert "covariance" not in summary(IMAGES)["you send"]


def test_computed_last_layer_is_unusual_and_its_risk_has_the_figure():
    study = changed(IMAGES, "task.options", IMAGES.task.options | {"last_layer": "computed"})
    assert "last_layer" in summary(study)["unusual"]
    assert "one image in three" in summary(study)["main risk"]
    assert "one image in three" not in summary(IMAGES)["main risk"]


def test_condition_of_one_table_is_among_the_rows():
    assert "97" in summary(analysis(REGRESSION | {"where": {"age": {"from": 97}}}))["rows"]


def test_identifier_as_a_feature_is_unusual():
    assert "unusual" in summary(table(categories={"patient": 64}), identifier="patient")


def test_problem_with_the_data_is_not_shortened():
    fit = "a long problem " * 30 + "and its remedy"
    review = build_review(details(NETWORK), [], "node0", LocalFindings(fit=fit))
    assert review.summary[-1].texts == [fit]


@pytest.mark.parametrize(
    ("guarantee", "fact"),
    [(None, "unknown"), (Guarantee("none"), "no guarantee"), (Guarantee("private", 7.5, 1e-5), "7.5")],
)
def test_main_risk_has_the_guarantee_of_a_continued_model(guarantee, fact):
    continued = changed(details(replace(PRIVATE, initial="study:earlier")), "view.guarantee", guarantee)
    [risk] = [topic for topic in build_review(continued, [], "node0").summary if topic.heading == "main risk"]
    assert fact in risk.texts[0]


@pytest.mark.parametrize("study", [NETWORK, EVALUATION, IMAGES])
def test_validation_data_of_the_site_replaces_the_fraction(study):
    rows = summary(study, held_out="/data/later")["rows"]
    assert "/data/later" in rows
    assert "%" not in rows


def test_review_lists_the_recorded_and_the_pinned_packages():
    study = changed(changed(NETWORK, "task.requirements", {"monai[nibabel]": "1.4"}), "task.packages", {"peft": ">=1"})
    review = build_review(details(study), [], "node0", LocalFindings(fit="fits"))
    (texts,) = [topic.texts for section in review.sections for topic in section.topics if topic.heading == "packages"]
    assert "monai[nibabel] 1.4" in texts[0]
    assert "peft >=1" in texts[1]


def test_review_of_a_bundle_with_packages_names_study_prepare():
    def verbs(**fields):
        task = TaskSettings("script", bundle="sha256:" + "a" * 64, options={"script": "train.py"}, **fields)
        review = build_review(details(Study("s", task=task)), [], "node0", LocalFindings(fit="fits"))
        return [command.command.split()[2] for command in review.commands]

    assert "prepare" not in verbs()
    assert verbs(requirements={"peft": ""})[:2] == ["code", "prepare"]


def revisions_of(*studies):
    shared = {"by": "node0", "at": 0.0, "base_version": 0, "first_round": 1, "last_round": 3}
    return [RevisionView(number=study.revision, study=study, digest=study.digest, **shared) for study in studies]


def test_review_of_an_amendment_says_that_the_decisions_are_on_the_amendment():
    sites = ("node0", "node1", "node2")
    amended = replace(changed(NETWORK, "privacy.sites", sites), amends=Amends(2, NETWORK.digest, NETWORK.digest))
    decisions = {"approved_by": ["node0"], "undecided": ["node1"], "refused_by": ["node2"]}
    pending = AmendmentView(revision=2, digest=amended.digest, by="node0", at=0.0, lacks=1, text="", **decisions)
    participation = dict.fromkeys([*sites, "node3"], ParticipationView(rounds=17, present=17))
    running = replace(details(NETWORK), revisions=revisions_of(NETWORK))
    view = replace(running.view, amendment=pending, participation=participation)

    review = build_review(as_amendment(replace(running, view=view, amended=amended)), [], "node0")

    lines = review.sections[-1].topics[0].texts
    assert all("amendment" in line and "17 of 17" in line for line in lines)
    for line, word in zip(lines, ["has approved", "not decided", "has refused", "not among"], strict=True):
        assert word in line


@pytest.mark.parametrize(
    ("participation", "has_risk"),
    [
        ({"node9": ParticipationView(rounds=3, present=3)}, True),
        ({"node9": ParticipationView(rounds=3, present=0, absences={"refused": 3})}, False),
        ({"node0": ParticipationView(rounds=3, present=3, since_round=900)}, True),
    ],
    ids=["trained", "refused", "thinned lineage"],
)
def test_removed_site_has_a_risk_if_it_may_have_trained(participation, has_risk):
    sites = ["node0", "node1", "node2"]
    smaller = changed(NETWORK, "privacy.sites", tuple(sites))
    revisions = revisions_of(NETWORK, smaller)
    view = replace(details(smaller).view, named_sites=sites, participation=participation)

    review = build_review(replace(details(smaller), view=view, revisions=revisions), [], "node9")

    (risk,) = [topic.texts[0] for topic in review.summary if topic.heading == "main risk"]
    assert risk.startswith("None") != has_risk
