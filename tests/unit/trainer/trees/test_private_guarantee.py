"""The differential privacy of trees: sensitivity, accounting, and an audit with a planted row."""

import dataclasses
import math
import shutil
from threading import Event

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import optimize, stats

from appliance.aggregation.column_counts import empty_column_report
from appliance.aggregation.column_grid import NOISE_FACTORS
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import serialize_arrays
from appliance.aggregation.trees.forest import parse_forest
from appliance.aggregation.trees.private.queries import private_query
from appliance.common.errors import PrivacyError, RemoteError
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.metric_noise import LOSS_BOUND
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.privacy.ledger import PrivacyAccount
from appliance.trainer.trees.model import TreeModel
from appliance.trainer.trees.private_sums import PrivateSiteSums
from tests.unit.trainer.trees.private_sites import make_rows, make_study, make_trainer, read_update, train, with_row

pytestmark = pytest.mark.slow
ANY_ROW = st.tuples(st.floats(width=32), st.floats(width=32), st.integers(0, 18))
ROUNDS = 5


@pytest.fixture(scope="module", params=[2, 5])
def history(request, tmp_path_factory):
    study = make_study(classes=request.param, last=ROUNDS)
    rows = make_rows(1000, classes=request.param)
    models = train(make_trainer(study, rows, tmp_path_factory.mktemp("ledger")))
    return study, rows, models


def with_leaves(forest, magnitude):
    """Return a base model that a Byzantine leader could make up."""
    values = magnitude * np.random.default_rng(0).uniform(-1, 1, forest.values.shape)
    return dataclasses.replace(forest, values=values.astype(np.float32))


def exact_sums(study, rows, forest):
    model = TreeModel(forest, parse_options(study.task.options))
    return PrivateSiteSums(rows).compute(model, lambda: None)


def whitened(forest, values):
    """Return the sums in units of their noise, without the variance, which has none."""
    return values[1:] / private_query(forest).noise_factors[1:]


@given(row=ANY_ROW, target=st.integers(0, 1), version=st.integers(0, ROUNDS), leaf=st.sampled_from([0, 1, 30, 3e38]))
def test_added_row_changes_each_sum_and_the_round_by_at_most_one(history, row, target, version, leaf):
    study, rows, models = history
    forest = with_leaves(parse_forest(models[version]), leaf)
    change = exact_sums(study, with_row(rows, row, target), forest) - exact_sums(study, rows, forest)

    parts = private_query(forest).split(change)
    assert parts.variance == 0
    for part in (parts.classes, *parts.counts.values(), *parts.leaves):
        assert np.linalg.norm(part) <= 1
    assert np.linalg.norm(whitened(forest, change)) <= 1 + 1e-12


@pytest.fixture(scope="module")
def opened_ledger(history, tmp_path_factory):
    study, rows, _ = history
    directory = tmp_path_factory.mktemp("opened")
    make_trainer(study, rows, directory)
    return directory


@pytest.mark.release
@settings(max_examples=15)
@given(row=ANY_ROW, version=st.integers(0, ROUNDS), leaf=st.sampled_from([1, 3e38]))
def test_added_row_changes_nothing_else_that_leaves_the_site(
    history, opened_ledger, tmp_path_factory, row, version, leaf
):
    study, rows, models = history
    forest = with_leaves(parse_forest(models[version]), leaf)

    def release(training, held_out):
        directory = shutil.copytree(opened_ledger, tmp_path_factory.mktemp("copy") / "ledger")
        trainer = make_trainer(study, training, directory, held_out)
        columns = trainer.column_report(empty_column_report(study, 4, has_counts=True))
        result = trainer.train(serialize_arrays(forest.to_arrays()), stop=Event())
        sums = read_update(result)["sums"].astype(float) * result.samples
        fixed = (trainer.initial_model(), trainer.fingerprint, trainer.epsilon, trainer.value_counts(), result.samples)
        fixed += (result.withheld_counts, sums[0], columns.variance, columns.bounded)
        return sums, columns.counts, Counts.none(0).decode_like(result.counts), fixed

    sums, columns, evaluation, fixed = release(rows, rows)
    other_sums, other_columns, other_evaluation, other_fixed = release(with_row(rows, row, 1), rows)
    assert np.linalg.norm(whitened(forest, other_sums - sums)) <= 1.001  # float32 rounds the noisy sums
    assert (np.linalg.norm((other_columns - columns) / NOISE_FACTORS, axis=1) <= 1 + 1e-12).all()
    assert (other_evaluation.encode(), other_fixed) == (evaluation.encode(), fixed)

    other_sums, other_columns, other_evaluation, other_fixed = release(rows, with_row(rows, row, 1))
    assert (other_sums.tolist(), other_columns.tolist(), other_fixed) == (sums.tolist(), columns.tolist(), fixed)
    assert other_evaluation.cases == evaluation.cases > 0
    assert abs(other_evaluation.right - evaluation.right) <= 1
    assert abs(other_evaluation.loss - evaluation.loss) <= 1e6 * LOSS_BOUND + 2


def gaussian_epsilon(mu, delta=1e-5):
    """Return the epsilon of mu-GDP (Dong, Roth and Su 2022, Corollary 2.13), without dp-accounting."""

    def excess(epsilon):
        tail = math.exp(epsilon) * stats.norm.cdf(-epsilon / mu - mu / 2)
        return stats.norm.cdf(-epsilon / mu + mu / 2) - tail - delta

    return optimize.brentq(excess, 0, 50)


@pytest.mark.ci_cases("1.0")
@pytest.mark.parametrize("epsilon", [1.0, 3.0])
def test_ledger_equals_composition_of_the_noise_that_was_added(epsilon, tmp_path, monkeypatch):
    monkeypatch.setattr(SecureRandom, "normal", lambda _, count: -np.ones(count))  # each draw shows its sigma
    study = make_study(epsilon=epsilon, last=33)
    rows = make_rows(5000)
    trainer = make_trainer(study, rows, tmp_path)
    columns = trainer.column_report(empty_column_report(study, 4, has_counts=True))
    sigmas = [len(rows) - trainer.samples]
    sigmas += (-columns.counts[:, 2] / NOISE_FACTORS[2]).tolist()  # an empty cell of each column

    results = []
    release = trainer.train
    monkeypatch.setattr(
        trainer, "train", lambda *args, **kwargs: results.append(release(*args, **kwargs)) or results[-1]
    )
    models = train(trainer)
    for model, result in zip(models, results, strict=False):
        forest = parse_forest(model)
        noise = exact_sums(study, rows, forest) - read_update(result)["sums"] * result.samples
        sigmas.append(whitened(forest, noise).min())
    for model in models:
        noisy = trainer.evaluate_shared(model)
        exact = trainer.evaluator.evaluate(trainer.network.module)
        sigmas += [exact.right - noisy.right, (exact.loss - noisy.loss) / 1e6 / LOSS_BOUND]

    composed = gaussian_epsilon(np.linalg.norm(1 / np.array(sigmas)))
    assert trainer.epsilon == pytest.approx(composed, rel=0.003)
    assert 0.995 * epsilon < trainer.epsilon <= epsilon
    with pytest.raises(PrivacyError):
        trainer.train(models[-1], stop=Event())


def test_round_with_fresh_noise_is_charged_again(tmp_path):
    trainer = make_trainer(make_study(), make_rows(100), tmp_path)
    spent = []
    for _ in range(2):
        trainer.train(trainer.initial_model(), stop=Event())
        spent.append(trainer.epsilon)
    assert spent[1] > spent[0]


def test_base_that_asks_for_histograms_is_rejected(tmp_path):
    rows = make_rows(100)
    base = make_trainer(make_study(epsilon=None), rows, tmp_path).initial_model()
    with pytest.raises(RemoteError):
        make_trainer(make_study(), rows, tmp_path).train(base, stop=Event())


@pytest.mark.parametrize("has_noise", [True, False])
def test_audit_with_planted_row_exceeds_epsilon_only_without_noise(has_noise, tmp_path, monkeypatch):
    """The attacker knows all other rows, reads every update, and applies the likelihood-ratio test."""
    study = make_study(epsilon=3.0, last=ROUNDS)
    rows = make_rows(50)
    planted = with_row(rows, (1e30, 1e30, 18), 0)
    models = train(make_trainer(study, rows, tmp_path))[:-1]
    monkeypatch.setattr(PrivacyAccount, "check_round_budget", lambda _: None)  # each trial is another study
    monkeypatch.setattr(PrivacyAccount, "charge_round", lambda *_: None)
    if not has_noise:
        monkeypatch.setattr(SecureRandom, "normal", lambda _, count: np.zeros(count))

    trials = 300
    trainers = [make_trainer(study, each, tmp_path) for each in (rows, planted)]
    trainers[1].account.rng = SecureRandom(np.random.default_rng(1).bytes)
    scores = np.zeros((2, trials))
    for model in models:
        forest = parse_forest(model)
        absent, present = (whitened(forest, exact_sums(study, each, forest)) for each in (rows, planted))
        for world, trial in np.ndindex(scores.shape):
            result = trainers[world].train(model, stop=Event())
            seen = whitened(forest, read_update(result)["sums"] * result.samples)
            scores[world, trial] += (seen - (absent + present) / 2) @ (present - absent)

    # For Gaussian noise, the error rate gives mu (Nasr et al. 2023). Its upper bound gives a lower bound on epsilon.
    errors = int((scores[0] > 0).sum() + (scores[1] <= 0).sum())
    error_rate = stats.binomtest(errors, scores.size).proportion_ci(0.99).high
    leakage = gaussian_epsilon(2 * stats.norm.isf(error_rate))
    print(f"audited epsilon: {leakage:.2f}")
    assert leakage > 0.3, "the audit must find the row at all"
    assert (leakage <= study.privacy.epsilon) == has_noise
