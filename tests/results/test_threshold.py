"""A study's decision threshold gives scikit-learn's figures, in evaluation and prediction alike."""

import json
from pathlib import Path

import pandas as pd
import pytest
from msgspec import UNSET
from msgspec.structs import replace
from sklearn.metrics import accuracy_score, recall_score

from appliance.common.errors import OperatorError
from appliance.config.config import load
from appliance.consent.variant_rules import compare_settings
from appliance.node.summary.confusion import find_confusion
from appliance.protocol.settings import Data
from appliance.study_setup.study_file import load_study
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options
from appliance.tensors.nested_tensors import CPU
from appliance.trainer.evaluation.evaluator import Evaluator
from appliance.trainer.privacy.noisy_statistics import PerSampleEvaluator
from appliance.trainer.tabular.predict import _load_network, predict
from appliance.trainer.tabular.task import tabular
from appliance.trainer_jobs.model.export_formats import Export
from tests.results.small_studies import CONFIG, _model_file, build_study, node_files, run, simulate_once, workspace
from tests.unit.node.api.entries import entry

KEY = "task.options.threshold"
FAST = {"training.learning_rate": 0.01}


@pytest.fixture(scope="module", autouse=True)
def _workspace(tmp_path_factory):
    with workspace(tmp_path_factory.mktemp("threshold")):
        yield


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "given"), [("network", FAST), ("trees", {}), ("network", FAST | {"task.options.class_weights": [1, 2]})]
)
def test_rates_at_three_thresholds_equal_scikit_learns(kind, given):
    model = _model_file(simulate_once(kind, given).digest).read_bytes()
    data = Data(source="table", path=Path("0.csv"), held_out=Path("4.csv"))
    rates = set()
    for threshold in (0.3, 0.48, 0.6):
        options = build_study(kind, given | {KEY: threshold}).task.options
        predict(options, model, data.held_out, Path("scored.csv"))
        scored = pd.read_csv("scored.csv")
        actual = scored.y == "yes"
        expected = scored.y_yes >= threshold
        assert ((scored.y_predicted == "yes") == expected).all()

        task = tabular(data, options, Path())
        network = _load_network(parse_options(options), model)
        counts = Evaluator(task, CPU, 1, 32).evaluate(network)
        metrics = counts.decode_like(counts.encode()).metrics(by_class=True)
        assert metrics.sensitivity == recall_score(actual, expected)
        assert metrics.specificity == recall_score(~actual, ~expected)
        assert metrics.accuracy == accuracy_score(actual, expected)
        assert find_confusion(replace(metrics, by_class=UNSET)) == find_confusion(metrics)
        assert PerSampleEvaluator(task, CPU, 1, 32).evaluate(network).right == counts.right
        rates.add((metrics.sensitivity, metrics.specificity))
    assert len(rates) == 3

    _, predicted = predict(options, model, data.held_out, Path("scored.csv"), threshold=0.0)
    assert predicted["no"] == 0, "--threshold overrides the study's"


@pytest.mark.parametrize(("kind", "given"), [("network", FAST), ("trees", {})])
def test_threshold_leaves_the_model_unchanged_and_is_exported(kind, given):
    digest = simulate_once(kind, given | {KEY: 0.2}).digest
    assert digest == simulate_once(kind, given).digest != ""

    model = _model_file(digest).read_bytes()
    study = build_study(kind, {KEY: 0.2})
    config = load(node_files()[0])
    export = Export(config=config, study=study, entry=entry(2, 0.9), model=model, form="safetensors", own=False)
    assert json.loads(export.metadata(digest, ""))["threshold"] == 0.2


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("regression", {KEY: 0.2}),
        ("trees", {KEY: 0.2, "task.options.classes": ["a", "b", "c"]}),
        ("images", {KEY: 0.2, "task.options.classes": ["a", "b", "c"]}),
        *(("network", {KEY: value}) for value in (0, 1, "0.2", float("nan"))),
    ],
)
def test_threshold_that_can_not_apply_is_refused(kind, changes):
    study = build_study(kind, changes)
    with pytest.raises(OperatorError, match=KEY):
        task_type(study.task).validate(study)


def test_option_of_a_plug_in_keeps_its_own_meaning():
    study = build_study("network", {KEY: 0.2, "task.name": "own:make"})
    assert study.task.threshold is None


def test_study_new_writes_the_threshold_and_another_one_is_no_variant():
    common = ("--yes", "--all-sites", *CONFIG)
    for words in (
        ("a", "--label", "y", "--no-group", "--threshold", 0.2),
        ("b", "--from", "a.toml", "--threshold", 0.1),
    ):
        result = run("study", "new", *words, *common)
        assert result.exit_code == 0, result.output

    first, second = load_study(Path("a.toml")), load_study(Path("b.toml"))
    assert (first.task.threshold, second.task.threshold) == (0.2, 0.1)
    assert KEY in compare_settings(first, second).errors[0]

    refused = run("study", "new", "c", "--task", "ann", "--data", "digits", "--threshold", 0.2, *common)
    assert refused.exit_code == 1
    assert "--threshold" in refused.output
