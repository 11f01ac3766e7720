"""A comparison ranks only what is comparable, and names a winner only if the intervals support it."""

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.node.summary.estimates import build_estimate
from appliance.node.summary.intervals import Interval
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.settings import Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.sdk.compare.builder import build_comparison, select_studies
from appliance.sdk.compare.differences import describe_differences, find_differences
from appliance.sdk.compare.rows import comparison_rows
from appliance.sdk.comparisons import summarize_validation_sets
from appliance.sdk.methods.builder import describe_methods
from appliance.sdk.views.data import DataView
from appliance.sdk.views.models import EvaluationView
from appliance.sdk.views.summary import Performance, ResultSummary
from tests.unit.node.api.entries import LOANS, details


def script(*arguments, code=b"code"):
    options = {"script": "train.py", "arguments": list(arguments)}
    return Study("s", task=TaskSettings("script", options=options, bundle=compute_digest(code)))


def tabular(**options):
    return replace(LOANS, task=replace(LOANS.task, options=LOANS.task.options | options))


def result(name, value, *, margin=0.01, noise=None, metric="auroc", study=LOANS, sites="abc", **changes):
    """Return a finished study's details and its summary."""
    found = details(replace(study, name=name))
    fields = {
        "state": "finished",
        "best": EvaluationView(3, Metrics(0.9, 0.3, 800)),
        "data": DataView(validation_set={"sites": sites}),
        "better": study.rounds.monitored_metric.better,
    }
    interval = Interval(value - margin, value + margin, "DeLong") if margin else None
    estimates = {metric: build_estimate(metric, value, interval, noise)}
    group = Performance(name="internal", role="internal", sites=list("abc"), rows=800, estimates=estimates)
    summary = ResultSummary(study=name, version=3, metrics={metric: metric}, groups=[group])
    return replace(found, view=replace(found.view, **fields | changes)), summary


def compare(*results, metric=None):
    summaries = {summary.study: summary for _, summary in results}
    return comparison_rows(build_comparison([each for each, _ in results], summaries.__getitem__), metric)


def marked(rows, column="has_best_value"):
    return [row["study"] for row in rows if row[column]]


@pytest.mark.parametrize(("margin", "winners"), [(0.001, ["b"]), (0.05, []), (None, [])])
def test_best_value_wins_only_if_its_interval_overlaps_no_other(margin, winners):
    rows = compare(result("a", 0.866, margin=margin), result("b", 0.869, margin=margin), result("c", 0.6))

    assert [row["study"] for row in rows] == ["b", "a", "c"]
    assert marked(rows) == ["b"]
    assert marked(rows, "is_clear_winner") == winners
    assert ("no interval" in rows[0]["note"]) == (margin is None)


def with_loss(found, loss, interval=None):
    """Return a result that also has the loss, which its study monitors."""
    study, summary = found
    [group] = summary.groups
    group = replace(group, estimates=group.estimates | {"loss": build_estimate("loss", loss, interval, None)})
    summary = replace(summary, metrics=summary.metrics | {"loss": "Loss"}, groups=[group])
    settings = replace(study.study, rounds=Rounds(watch="loss"))
    return replace(study, study=settings, view=replace(study.view, watch="loss")), summary


@pytest.mark.parametrize(
    ("first", "second", "interval", "expected"),
    [
        ({}, {}, None, "auroc"),
        ({}, {}, Interval(0.1, 0.9, "Wald"), "loss"),
        ({}, {"metric": "accuracy"}, None, "loss"),
        ({"margin": None}, {"margin": None}, None, "loss"),
    ],
)
def test_default_is_the_auroc_if_all_have_it_and_only_it_has_an_interval(first, second, interval, expected):
    results = [with_loss(result("a", 0.7, **first), 0.3, interval), with_loss(result("b", 0.8, **second), 0.4)]

    assert compare(*results)[0]["metric"] == expected
    assert compare(*results, metric="loss")[0]["metric"] == "loss"


def test_methods_give_the_variants_an_interval_and_name_the_selecting_metric():
    results = [with_loss(result("a", 0.7), 0.3), with_loss(result("b", 0.8), 0.4)]
    summaries = {summary.study: summary for _, summary in results}

    methods = describe_methods(results[0][0], [each for each, _ in results], summaries.__getitem__)

    assert summaries["b"].groups[0].estimates["auroc"].interval_text in dict(methods.variants)["Variant b"]
    assert "monitoring loss" in str(methods.model)


def test_only_an_amended_study_has_a_revision():
    differences = {"--lr": {"a": "1", "b": "2"}, "revision": {"a": "1", "b": "2"}}
    assert [describe_differences(differences, name) for name in "ab"] == ["--lr 1", "--lr 2, revision 2"]


def test_noisy_loss_is_ranked_upwards_without_a_winner():
    rows = compare(*(result(name, loss, noise=0.01, metric="loss") for name, loss in (("a", 0.9), ("b", 0.2))))
    assert (marked(rows), marked(rows, "is_clear_winner")) == (["b"], [])


def test_values_with_the_same_digits_share_the_mark():
    rows = compare(result("a", 0.86901), result("b", 0.86902), result("c", 0.5))
    assert (marked(rows), marked(rows, "is_clear_winner")) == (["b", "a"], [])
    assert not marked(compare(result("a", 0.8), result("b", 0.8)))


def test_study_at_other_sites_is_not_ranked_with_the_rest():
    rows = compare(result("a", 0.7), result("other", 0.99, sites="ab"), result("b", 0.8))

    assert [(row["study"], row["validation_set"]) for row in rows] == [("b", "A"), ("a", "A"), ("other", "B")]
    assert marked(rows) == ["b"]
    assert "sites" in rows[-1]["note"]


def test_study_with_unknown_sites_does_not_join_two_different_sets():
    rows = compare(result("unknown", 0.7, sites=None), result("a", 0.8), result("b", 0.9, sites="ab"))
    assert [(row["study"], row["validation_set"]) for row in rows] == [("a", "A"), ("unknown", "A"), ("b", "B")]


@pytest.mark.parametrize(
    "doubt",
    [
        {"sites": None},
        {"state": "training"},
        {"data": DataView(validation_set={"sites": "abc"}, amended_at={2: 2})},
        {"study": tabular(threshold=0.2)},
    ],
)
def test_doubt_is_stated_and_prevents_a_winner(doubt):
    clear = compare(result("a", 0.6, metric="accuracy"), result("b", 0.9, metric="accuracy"))
    rows = compare(result("a", 0.6, metric="accuracy"), result("b", 0.9, metric="accuracy", **doubt))

    assert (marked(clear, "is_clear_winner"), marked(rows, "is_clear_winner")) == (["b"], [])
    assert len(rows[0]["note"]) > len(clear[0]["note"])


def test_loss_of_other_code_has_a_caveat():
    first = result("a", 0.6, margin=None, metric="loss", study=script())
    rows = compare(first, result("b", 0.9, margin=None, metric="loss", study=script(code=b"other")))
    assert "code" in rows[0]["note"]


@pytest.mark.parametrize(
    ("metric", "study"),
    [("loss", tabular(class_weights=[1.0, 5.0])), ("own.dice", LOANS), ("auroc", tabular(label="late"))],
)
def test_other_loss_unknown_direction_or_other_target_marks_nothing(metric, study):
    assert not marked(compare(result("a", 0.6, metric=metric), result("b", 0.9, metric=metric, study=study)))


def test_monitored_custom_metric_has_its_declared_direction():
    study = replace(LOANS, rounds=Rounds(watch="wer", better="lower"))
    results = [result(name, value, metric="own.wer", study=study) for name, value in (("a", 0.6), ("b", 0.4))]

    assert marked(compare(*results, metric="wer")) == ["b"]
    with pytest.raises(OperatorError):
        compare(*results, metric="auroc")


def test_one_name_selects_the_trainings_with_its_script_and_initial_model():
    studies = [
        replace(script("--lr", "1"), name="a"),
        replace(script("--lr", "2", code=b"edited"), name="b"),
        replace(script(), name="continued", initial="study:a"),
        replace(script(), name="evaluation", rounds=Rounds(last=0)),
        LOANS,
    ]
    listed = [details(study) for study in studies]

    assert [each.view.name for each in select_studies(["b"], listed)] == ["b", "a"]
    for names in (["loans"], ["a", "gone"], []):
        with pytest.raises(OperatorError):
            select_studies(names, listed)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("--lr 0.1 --epochs 3", "--epochs 3 --lr=0.2", {"--lr": ["0.1", "0.2"]}),
        ("data --shift -1", "data --shift -2 --amp", {"--shift": ["-1", "-2"], "--amp": ["not given", "given"]}),
        ("optim.lr=1 seed=1", "optim.lr=2 seed=1", {"optim.lr": ["1", "2"]}),
        ("--set a=1", "--set a=2", {"--set": ["a=1", "a=2"]}),
        ("-a -b", "-b -a", {"arguments": ["-a -b", "-b -a"]}),
        ("-a", "-a", {}),
    ],
)
def test_only_differing_arguments_are_shown(first, second, expected):
    differences = find_differences({"a": script(*first.split()), "b": script(*second.split())})
    assert {key: list(texts.values()) for key, texts in differences.items()} == expected


def test_control_characters_in_arguments_are_escaped():
    differences = find_differences({"a": script("--\x1b[2J", "\x1b"), "b": script()})
    assert all(text.isprintable() for key, texts in differences.items() for text in (key, *texts.values()))


def test_default_has_its_value_and_trees_have_no_network_settings():
    network = replace(LOANS, training=Training(learning_rate=0.5))
    deep = tabular(model="trees", trees={"max_depth": 9})
    differences = find_differences({"network": network, "trees": tabular(model="trees"), "deep": deep})

    assert list(differences["training.learning_rate"].values()) == ["0.5", "not used", "not used"]
    assert differences["task.options.hidden"]["trees"] == "not used"
    assert differences["task.options.trees.max_depth"]["trees"].isdigit()


def test_long_list_of_features_shows_only_what_a_study_omits():
    columns = [f"column{number}" for number in range(20)]
    fewer = tabular(numbers=columns[1:], categories={})
    differences = find_differences({"a": tabular(numbers=columns), "b": fewer})
    assert differences == {"features": {"a": "all 21", "b": "without column0, job"}}


def test_methods_of_a_private_study_have_no_exact_result_of_a_variant():
    private = replace(LOANS, privacy=Privacy("sum", epsilon=3.0))
    results = [result("a", 0.611, study=private), result("b", 0.722, study=private), result("exact", 0.833)]
    summaries = {summary.study: summary for _, summary in results}

    variants = str(describe_methods(results[0][0], [each for each, _ in results], summaries.__getitem__).variants)

    assert [text in variants for text in ("0.722", "exact", "0.833")] == [True, True, False]


def test_equal_notes_on_validation_sets_are_merged():
    studies = [result(name, 0.5, sites=None)[0] for name in "abcd"]
    assert len(summarize_validation_sets(studies)) == 1
