"""With a declared id, the built-in tasks protect a person with any number of rows."""

import functools
from threading import Event

import joblib
import numpy as np
import pandas as pd
import pytest
import torch
from msgspec.structs import replace
from scipy.stats import beta

from appliance.aggregation.column_counts import ColumnCounts
from appliance.aggregation.column_grid import NOISE_FACTORS
from appliance.aggregation.trees.private.queries import private_query
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError, PrivacyError
from appliance.common.ids import compute_digest, start_id
from appliance.dp_sgd.noise_alone import NoiseAloneError
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.drafting.from_table import draft_from_table
from appliance.drafting.study_text import Target
from appliance.drafting.tabular_plan import TableChoices
from appliance.protocol.metric_noise import LOSS_BOUND
from appliance.protocol.settings import Data, Machine, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.readiness.training import _describe_unit
from appliance.simulation.simulation import Simulation
from appliance.site.work_orders import WorkOrder
from appliance.study_setup.study_file import parse_valid_study
from appliance.task_types.tabular_options import parse_options
from appliance.tensors.nested_tensors import CPU
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.privacy import dp_sgd, ledger, noisy_columns
from appliance.trainer.privacy.dp_sgd import DpSgdLoop
from appliance.trainer.privacy.noisy_sizes import (
    PersonBounds,
    PersonCounts,
    derive_bounds,
    min_training_persons,
    release_person_sizes,
)
from appliance.trainer.privacy.noisy_statistics import PerSampleEvaluator
from appliance.trainer.privacy.persons import UnitRows, number_persons
from appliance.trainer.privacy.study_setup import count_person_rows
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.loaded_data import LoadedData
from appliance.trainer.process.study_session import Session, create_trainer, load_site_task
from appliance.trainer.tabular.predict import predict
from appliance.trainer.trees.model import load_model
from appliance.trainer.trees.private_sums import PrivateSiteSums
from tests.unit.trainer.privacy import points
from tests.unit.trainer.trees import private_sites

CLASSES = {"label": "y", "classes": ["0", "1"], "numbers": ["a", "b"], "hidden": [4]}
REGRESSION = {"label": "y", "range": [0, 1], "numbers": ["a", "b"], "hidden": [4]}
TREES = {"label": "y", "classes": ["0", "1"], "numbers": ["a", "b"], "model": "trees"}
SIZES = [1, 10, 1000]
TOLERANCE = 1e-4


class Noiseless(SecureRandom):
    def normal(self, count):
        return np.zeros(count)


@pytest.fixture(autouse=True)
def _seeded_accounts(monkeypatch):
    """Also keeps each calibration, which takes a second."""
    monkeypatch.setattr(ledger.PrivacyAccount.__init__, "__defaults__", (seeded_rng(),))
    monkeypatch.setattr(ledger, "calibrate_plan", calibrate_once)


def seeded_rng(seed=0):
    return SecureRandom(np.random.default_rng(seed).bytes)


_plans = {}
_calibrate = ledger.calibrate_plan


def calibrate_once(study, *arguments, max_rows):
    key = (study.digest, *arguments, max_rows)
    if key not in _plans:
        _plans[key] = _calibrate(study, *arguments, max_rows=max_rows)
    return _plans[key]


def make_study(options=CLASSES, *, epsilon=8.0, last=1, name="s", **fields):
    if "model" not in options:
        fields.setdefault("training", Training(batch_size=10**6))  # one step, which draws everybody
    fields.setdefault("rounds", Rounds(last=last))
    task = TaskSettings("tabular", data="rows", options=options)
    return Study(name, task=task, privacy=Privacy("sum", epsilon=epsilon), **fields)


def make_table(persons=300, rows=3):
    """Few distinct values, so that many rows are copies of other persons' rows."""
    rng = np.random.default_rng(0)
    count = persons * rows
    columns = {name: rng.integers(0, 2, count) for name in ("a", "b", "y")}
    return pd.DataFrame({"pid": np.repeat(np.arange(persons), rows), "t": np.arange(count) % rows, **columns})


def with_person(table, rows, pid="new", **values):
    """Put the person first, where it would renumber all later copies."""
    person = pd.DataFrame({"pid": pid, "t": np.arange(rows) % 3, "a": 1e9, "b": -1e9, "y": 1, **values}, range(rows))
    return pd.concat([person, table])


def datasets_of(directory, table, **settings):
    table.to_csv(directory / "rows.csv", index=False)
    return {"rows": Data("table", directory / "rows.csv", **{"id": "pid", **settings})}


def trainer_of(directory, study, table, **settings):
    """Trainers with one directory share their plan."""
    return create_trainer(study, datasets_of(directory, table, **settings), Machine(), directory, None)


def task_of(directory, study, table, *, history=None, node=None, **settings):
    datasets = datasets_of(directory, table, **settings)
    task, _ = load_site_task(study, datasets, directory, None, node=node, strict=False, history=history)
    return task


def neighbours(directory, options, rows, **study):
    """Return trainers without and with a person who is in both sets."""
    study = make_study({**options, "split": {"time": "t", "start": 2}}, **study)
    table = make_table(rows=5)
    canary = with_person(with_person(table, rows, t=0), rows, t=2)
    return trainer_of(directory, study, table), trainer_of(directory, study, canary)


def exact_gradient(trainer, monkeypatch):
    sums = []

    def record(totals, *_):
        sums.append(torch.cat([total.flatten() for total in totals]))
        return [None] * len(totals)

    monkeypatch.setattr(dp_sgd, "noisy_means", record)
    monkeypatch.setattr(DpSgdLoop, "_train_step", lambda loop, *batch: loop._compute_gradients(*batch[:2]))
    list(DpSgdLoop(trainer.task, trainer.network, trainer.settings, 1, trainer.account).run())
    (total,) = sums
    return total


@pytest.mark.parametrize("rows", SIZES)
@pytest.mark.parametrize(("options", "has_single_events"), [(CLASSES, False), (CLASSES, True), (REGRESSION, False)])
def test_person_changes_a_step_by_at_most_1(tmp_path, monkeypatch, rows, options, has_single_events):
    sums = []
    for trainer in neighbours(tmp_path, options, rows):
        trainer.account.plan = replace(trainer.account.plan, has_single_events=has_single_events)
        sums.append(exact_gradient(trainer, monkeypatch))
    assert 0 < (sums[1] - sums[0]).norm() <= 1


@pytest.mark.parametrize("rows", SIZES)
def test_person_changes_the_sizes_and_the_histogram_by_at_most_their_sensitivity(tmp_path, rows):
    without, added = (count_person_rows(trainer.task) for trainer in neighbours(tmp_path, CLASSES, rows))
    assert 0 < np.linalg.norm(added.histogram() - without.histogram()) <= 2 + TOLERANCE
    for max_rows in (1, 3, 50):
        assert np.abs(added.sizes(max_rows) - without.sizes(max_rows)).max() <= 1 + TOLERANCE


@pytest.mark.parametrize("rows", SIZES)
def test_person_changes_an_evaluation_by_at_most_one_sample(tmp_path, rows):
    results = []
    for trainer in neighbours(tmp_path, CLASSES, rows):
        evaluator = PerSampleEvaluator(trainer.task, CPU, threads=1, batch_size=64)
        results.append(evaluator.evaluate_bounded(trainer.network.module, trainer.account.plan))
    cases, right, loss = np.abs(np.subtract(*results))
    assert 0 < cases <= 1
    assert right <= 1
    assert loss / 1e6 <= LOSS_BOUND + 0.01


@pytest.mark.parametrize("rows", SIZES)
def test_person_changes_the_column_counts_by_at_most_the_sensitivity_of_their_noise(tmp_path, rows):
    reports = []
    for trainer in neighbours(tmp_path, REGRESSION, rows):
        plan = trainer.account.plan
        trainer.account.rng = Noiseless()
        trainer.account.query = lambda _key, _fraction, compute: compute()
        reports.append(trainer.column_report(ColumnCounts.zeros(5, logarithms=2)))

    change = np.linalg.norm((reports[1].counts - reports[0].counts) / NOISE_FACTORS)
    allowed = np.sqrt(reports[0].variance) / plan.sigma_for(noisy_columns.COLUMNS_FRACTION / 2)
    assert 0 < change <= allowed + TOLERANCE
    means = [report.bounded.exact_statistics()[2, 0] for report in reports]
    assert abs(means[1] - means[0]) * plan.rows <= plan.max_rows / 2 + 0.01


@pytest.mark.parametrize("has_single_events", [False, True])
def test_person_changes_each_round_of_trees_by_at_most_1(tmp_path, has_single_events):
    without, _ = neighbours(tmp_path, TREES, 1, last=5)
    plan = replace(without.account.plan, has_single_events=has_single_events)
    models = [load_model(without.options, model) for model in private_sites.train(without)]

    for rows in SIZES:
        _, added = neighbours(tmp_path, TREES, rows, last=5)
        for model in models:
            sums = [PrivateSiteSums(each.task.training, plan).compute(model, list) for each in (without, added)]
            change = (sums[1] - sums[0])[1:] / private_query(model.forest).noise_factors[1:]
            assert 0 < np.linalg.norm(change) <= 1 + 1e-9


def sides(task):
    return [
        sorted(zip(samples.persons.tolist(), samples.features.tolist(), samples.targets.tolist(), strict=True))
        for samples in (task.training, task.held_out)
    ]


def sides_of_others(task):
    return [[row for row in side if row[0] != hash("new")] for side in sides(task)]


@pytest.mark.parametrize("rows", SIZES)
@pytest.mark.parametrize(
    "split",
    [
        None,
        {"columns": ["a", "b"], "copies": "separate"},
        {"group": "absent", "fallback": True, "columns": ["a"], "copies": "separate"},
        {"group": "pid"},
        {"time": "t", "start": 2},
    ],
)
def test_person_moves_nobody_else_between_the_sets(tmp_path, rows, split):
    study = make_study(CLASSES if split is None else {**CLASSES, "split": split})
    table = make_table()
    expected = sides(task_of(tmp_path, study, table))
    assert all(expected)
    assert sides_of_others(task_of(tmp_path, study, with_person(table, rows, a=1, b=1))) == expected


@pytest.mark.parametrize("first_id", ["pid", None])
def test_person_moves_nobody_else_in_a_study_with_an_initial_model(tmp_path, first_id):
    table = make_table().assign(a=np.arange(900) % 400)
    first = make_study(name="first")
    order = WorkOrder("train", 1, None, first)
    history = SampleHistory(tmp_path, first)
    history.begin(order)
    trained = task_of(tmp_path, first, table, history=history, id=first_id).training
    history.record(order, trains=True)

    second = make_study({**CLASSES, "held_out": 0.4}, name="second", initial="first")
    history = SampleHistory(tmp_path, second)
    history.begin(WorkOrder("first", 2, None, second, origins={start_id(first.digest, order.started_at): True}))
    task = task_of(tmp_path, second, table, history=history)
    assert 0 < len(task.held_out) < 0.3 * len(table)
    if first_id:
        assert not np.isin(task.held_out.persons, trained.persons).any()

    for copied in (table[:10], table[400:410]):
        added = pd.concat([copied.assign(pid="new"), table])
        assert sides_of_others(task_of(tmp_path, second, added, history=history)) == sides(task)


def test_validation_only_site_and_validation_file_keep_their_persons(tmp_path):
    study = make_study(rounds=Rounds(last=1, validation_only=("v",)))
    task = task_of(tmp_path, study, make_table(), node="v", history=SampleHistory(tmp_path, study))
    assert count_person_rows(task).validation.tolist() == [3] * 300

    make_table(persons=20, rows=7).to_csv(tmp_path / "test.csv", index=False)
    task = task_of(tmp_path, study, make_table(), held_out=tmp_path / "test.csv")
    assert count_person_rows(task).validation.tolist() == [7] * 20


def test_evaluation_only_study_can_pay_for_its_evaluation(tmp_path):
    trainer = trainer_of(tmp_path, make_study(last=0, initial="first"), make_table(persons=1000))
    counts = trainer.evaluate_shared(trainer.initial_model())
    assert counts.cases == pytest.approx(200, abs=40)
    assert 7.9 < trainer.epsilon < 8.01


def test_study_spends_at_most_its_epsilon(tmp_path):
    trainer = trainer_of(tmp_path, make_study(), make_table(persons=1000))
    trainer.column_report(ColumnCounts.zeros(4, logarithms=2))
    result = trainer.train(trainer.initial_model(), round=1, stop=Event())
    assert trainer.evaluate_shared(result.weights).cases
    assert result.samples == pytest.approx(2400, rel=0.1)
    assert 7.9 < trainer.epsilon <= 8


def test_shards_have_whole_persons(tmp_path):
    tasks = [task_of(tmp_path, make_study(), make_table(), shards=3, shard=shard) for shard in range(3)]
    counts = [count_person_rows(task) for task in tasks]
    assert np.concatenate([np.append(each.training, each.validation) for each in counts]).tolist() == [3] * 300


def test_study_that_began_by_row_keeps_its_unit_and_its_split(tmp_path):
    before = trainer_of(tmp_path, make_study(), make_table(), id=None)
    after = trainer_of(tmp_path, make_study(), make_table())
    assert after.account.plan.unit == "row"
    assert after.config_digest == before.config_digest


def test_study_that_began_by_person_needs_its_id(tmp_path):
    trainer_of(tmp_path, make_study(), make_table())
    with pytest.raises(PrivacyError):
        trainer_of(tmp_path, make_study(), make_table(), id=None)


def test_rows_without_a_person_are_left_out(tmp_path):
    expected = sides(task_of(tmp_path, make_study(), make_table()))
    assert sides(task_of(tmp_path, make_study(), with_person(make_table(), 20, pid=""))) == expected


@pytest.mark.parametrize("invalid", [{"a": "high"}, {"y": 7}])
def test_only_invalid_rows_of_many_persons_reject_the_table(tmp_path, invalid):
    task_of(tmp_path, make_study(), with_person(make_table(), 1000, **invalid))
    with pytest.raises(OperatorError):
        task_of(tmp_path, make_study(), with_person(make_table(), 11, pid=np.arange(11), **invalid))


def test_malformed_lines_do_not_reject_the_table(tmp_path):
    datasets = datasets_of(tmp_path, make_table())
    with (tmp_path / "rows.csv").open("a") as file:
        file.write("new,1,2,3,4,5,6\n" * 20)
    task, _ = load_site_task(make_study(), datasets, tmp_path, None, node=None, strict=False, history=None)
    assert len(task.training) + len(task.held_out) == 900


@pytest.mark.parametrize(
    ("rows", "events", "expected"),
    [
        pytest.param([1] * 1000, [0, 1] * 500, (1, False), id="one row each"),
        pytest.param([1] * 995 + [900] * 5, [0] * 1000, (1, False), id="a few outliers"),
        pytest.param([4, 9] * 500, [1, 0] * 500, (10, True), id="periods until an event"),
        pytest.param([4, 9] * 500, [4, 0] * 500, (10, False), id="constant label"),
        pytest.param([5] * 1000, [0, 1, 2, 3, 4] * 200, (5, False), id="repeated measures"),
    ],
)
def test_bounds_follow_the_shape_of_the_table(rows, events, expected):
    counts = PersonCounts(training=np.array(rows), validation=np.array(rows), second_class=np.array(events))
    for seed in range(20):
        sizes = release_person_sizes(counts, whole=1.4, rng=seeded_rng(seed))
        assert (sizes.max_rows, sizes.has_single_events) == expected
    assert derive_bounds([counts]) == expected


def test_small_site_without_a_clear_bin_seldom_falls_back_to_one_row():
    counts = PersonCounts(training=np.full(80, 12), validation=np.full(20, 12))
    limits = [release_person_sizes(counts, whole=3.7, rng=seeded_rng(seed)).max_rows for seed in range(100)]
    assert limits.count(20) > 80
    assert max(limits) == 20


def test_declared_bounds_give_their_budget_to_the_training_size():
    counts = PersonCounts(training=np.full(1000, 3), validation=np.full(1000, 3))
    declared = PersonBounds(max_rows=5, has_single_events=True)
    draws = [release_person_sizes(counts, 1.0, seeded_rng(seed), declared) for seed in range(2000)]
    assert {(each.max_rows, each.has_single_events) for each in draws} == {(5, False)}  # there are no two classes

    sizes = np.array([(each.rows / 5, each.cases) for each in draws])
    assert np.sum(1 / sizes.var(axis=0)) == pytest.approx(0.05, rel=0.1)


@pytest.mark.parametrize(
    "options",
    [
        {**CLASSES, "rows_per_person": 0},
        {**CLASSES, "rows_per_person": 1001},
        {**CLASSES, "single_events": True},
        {**REGRESSION, "rows_per_person": 5, "single_events": True},
    ],
)
def test_invalid_bounds_are_refused(options):
    with pytest.raises(OperatorError):
        parse_options(options)


def test_declared_bounds_change_neither_the_model_version_nor_a_site_without_id(tmp_path):
    declaring = make_study({**CLASSES, "rows_per_person": 20, "single_events": True})
    trainer = trainer_of(tmp_path, declaring, make_table(), id=False)
    assert (trainer.account.plan.max_rows, trainer.account.plan.has_single_events) == (0, False)
    assert trainer.task.version == task_of(tmp_path, make_study(), make_table()).version


@pytest.mark.parametrize(
    ("events", "has_single_events", "is_enough"), [(1, True, True), (1, False, False), (5, False, True)]
)
def test_rare_class_that_may_repeat_needs_more_persons(events, has_single_events, is_enough):
    second_class = np.array([events, 0] * 80)
    counts = PersonCounts(training=np.full(160, 10), validation=np.full(40, 10), second_class=second_class)
    bounds = PersonBounds(max_rows=10, has_single_events=has_single_events)
    assert (min_training_persons(make_study(epsilon=3.0), counts, bounds) <= 160) == is_enough


def person_periods(persons, seed):
    """Up to 15 years for each person, until an event with a risk of 3 % in each."""
    rng = np.random.default_rng(seed)
    event_years = rng.geometric(0.03, persons)
    pid = np.repeat(np.arange(persons), event_years.clip(max=15))
    table = pd.DataFrame({"pid": pid, "age": rng.integers(50, 90, persons)[pid]})
    year = table.groupby("pid").cumcount() + 1
    return table.assign(year=year, y=(year == event_years[pid]).astype(int))


def draft_of(directory, table):
    (data,) = datasets_of(directory, table).values()
    choices = TableChoices(label="y", epsilon=3.0, has_trees=True)
    return draft_from_table("s", data, choices, Target(data="rows"))


def test_drafted_trees_predict_the_observed_events_at_small_sites(tmp_path):
    tables = [person_periods(200, seed) for seed in range(3)]
    study = parse_valid_study(draft_of(tmp_path, tables[0]).text, tmp_path / "s.toml")
    sites = [Data("table", tmp_path / f"{index}.csv", id="pid") for index in range(3)]
    for site, table in zip(sites, tables, strict=True):
        table.to_csv(site.path, index=False)

    with joblib.parallel_config(backend="sequential"):
        simulation = Simulation(study, sites, tmp_path / "cache")
        list(simulation.run(study.rounds.last, study.aggregation))
    pd.concat(tables).to_csv(tmp_path / "all.csv", index=False)
    predict(study.task.options, simulation.last_model, tmp_path / "all.csv", tmp_path / "out.csv")

    expected = pd.read_csv(tmp_path / "out.csv").iloc[:, -1].sum()
    assert pd.concat(tables).y.sum() / expected == pytest.approx(1, abs=0.2)


def test_small_site_takes_the_bounds_of_the_draft(tmp_path):
    table = person_periods(60, seed=0)
    draft = draft_of(tmp_path, table)
    plan = trainer_of(tmp_path, parse_valid_study(draft.text, tmp_path / "s.toml"), table).account.plan
    assert (plan.max_rows, plan.has_single_events) == (20, True)
    assert any("Add persons" in warning for warning in draft.warnings)


@pytest.mark.parametrize("table", [make_table(persons=15, rows=50), make_table().assign(pid="")], ids=["few", "blank"])
def test_check_fails_with_few_persons_and_names_the_id(tmp_path, table):
    with pytest.raises(OperatorError, match=r"\bid\b"):
        load_site_task(make_study(), datasets_of(tmp_path, table), tmp_path, None, node=None, strict=True, history=None)


@pytest.mark.parametrize(("pid", "is_warned"), [("007", True), ("0700", False)])
def test_ids_that_differ_only_in_leading_zeros_are_warned_of(tmp_path, pid, is_warned):
    task = task_of(tmp_path, make_study(), with_person(make_table(), 3, pid=pid))
    assert any("leading zeros" in note for note in task.notes) == is_warned


def test_drawn_person_brings_all_rows():
    rows = UnitRows(np.array([2, 0, 1, 2, 0, 2]))
    assert rows.select(np.array([0, 2])).tolist() == [1, 4, 0, 3, 5]
    assert not len(rows.select(np.array([], np.int64)))


def test_step_draws_whole_persons(tmp_path):
    table = make_table().assign(a=lambda rows: rows.pid).sample(frac=1, random_state=0)
    trainer = trainer_of(tmp_path, make_study(training=Training(batch_size=200)), table)
    loop = DpSgdLoop(trainer.task, trainer.network, trainer.settings, 1, trainer.account)
    for features, _ in loop._batches(epoch=0, skip=0):
        assert set(features[:, 0].unique(return_counts=True)[1].tolist()) == {3}
    assert len(set(number_persons(trainer.task.training))) == len(trainer.task.training) / 3


def audit(directory, monkeypatch, dataset_id, trials=300):
    """Return a lower bound on the epsilon of one step, at 95 % confidence, for a person with ten rows."""
    study = make_study({**CLASSES, "split": {"time": "t", "start": 2}}, epsilon=1.0)
    table = make_table(persons=10)
    trainers = [trainer_of(directory, study, rows, id=dataset_id) for rows in (table, with_person(table, 10, t=0, y=0))]

    gradients = []

    def observe(loop, features, targets, _):
        gradients.append(torch.cat([each.flatten() for each in loop._compute_gradients(features, targets)]))

    with monkeypatch.context() as patch:
        exact = [exact_gradient(trainer, patch) for trainer in trainers]
    monkeypatch.setattr(DpSgdLoop, "_train_step", observe)
    for trainer in trainers:
        loop = DpSgdLoop(trainer.task, trainer.network, trainer.settings, 1, trainer.account)
        for _ in range(trials):
            list(loop.run())

    plan = trainers[0].account.plan
    sums = torch.stack(gradients) * plan.rate * plan.rows / (plan.max_rows or 1)
    is_guessed = (sums - (exact[0] + exact[1]) / 2) @ (exact[1] - exact[0]) > 0
    false_alarms, hits = is_guessed.view(2, trials).sum(dim=1).tolist()
    lowest_hit_rate = beta.ppf(0.025, hits, trials - hits + 1)
    highest_false_rate = beta.ppf(0.975, false_alarms + 1, trials - false_alarms)
    return np.log(lowest_hit_rate / highest_false_rate)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(("dataset_id", "exceeds"), [("pid", False), (None, True)])
def test_audit_of_a_person_exceeds_the_epsilon_only_by_row(tmp_path, monkeypatch, dataset_id, exceeds):
    assert (audit(tmp_path, monkeypatch, dataset_id) > 1.0) == exceeds


def test_round_on_noise_alone_is_charged_once_however_often_it_is_retried(tmp_path):
    study = points.study()
    datasets = datasets_of(tmp_path, make_table())
    broken = points.Points(torch.full((200, 4), torch.nan))
    broken.held_out = points.Points(points.points()).held_out
    spent = []
    for _ in range(2):  # the trainer restarts after a failure
        trainer = points.trainer(tmp_path / "privacy", broken)
        watch = DatasetWatch("rows", lambda: datasets)
        data = LoadedData(tmp_path, study, trainer, SampleHistory(tmp_path, study), watch)
        session = Session(trainer, 0, tmp_path / "checkpoint", system_clock, data=data)
        base = trainer.initial_model()
        order = WorkOrder("train", 1, compute_digest(base), study, study_round=1)
        with pytest.raises(NoiseAloneError):
            session.execute(order, functools.partial(bytes, base), lambda *_: "")
        spent.append(trainer.account._entry.spent.rounds)
    assert spent == [1, 1]


@pytest.mark.parametrize(("persons", "is_warned"), [(60, True), (300, False)])
def test_check_warns_of_a_site_with_few_persons(tmp_path, persons, is_warned):
    study = make_study({**TREES, "numbers": ["age"], "rows_per_person": 20, "single_events": True}, epsilon=3.0, last=4)
    trainer = trainer_of(tmp_path, study, person_periods(persons, seed=0))
    report = " ".join(_describe_unit(study, trainer.task, trainer.account.plan))
    assert ("noise, so" in " ".join(report.split())) == is_warned
