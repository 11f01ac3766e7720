"""With ``rounds.rows = "unseen"``, a site evaluates every row that is known not to have trained, and no other row."""

import random
import shutil
from collections import Counter

import numpy as np
import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.errors import ConfigurationError
from appliance.protocol.settings import Data
from appliance.site.work_orders import UNKNOWN_ORIGIN
from appliance.study_setup.study_file import study_from_mapping
from appliance.trainer.evaluation import side_rules
from appliance.trainer.evaluation.loaded_samples import identify_samples
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.evaluation.sample_records import TRAINED_SAMPLES_DIR, RecordStore
from appliance.trainer.evaluation.unseen_samples import leave_out_trained
from appliance.trainer.loading import task_loader
from appliance.trainer.task import Samples
from tests.unit.trainer.any_model_helpers import CustomTask
from tests.unit.trainer.changing_table import COLUMNS, GROUP, ChangingSite, Row, aged, ids_of, make_rows
from tests.unit.trainer.images.samples import write_classes
from tests.unit.trainer.random_histories_helpers import CHANGES, STUDIES, Table, is_selected_remainder
from tests.unit.trainer.unseen_samples_helpers import UNSEEN, evaluate

ROWS = make_rows(range(300))
NEW_ROWS = make_rows(range(300, 420))
NEVER_TRAINED = {"f" * 64 + "-1.000000": False}
TASKS = {
    "features": {},
    "columns": {"split": COLUMNS},
    "group": {"split": GROUP},
    "trees": {"split": GROUP, "model": "trees"},
    "regression": {"split": COLUMNS, "classes": None},
}

pytestmark = pytest.mark.slow


def evaluated(session):
    held_out = session.trainer.task.held_out
    return ids_of(held_out) if len(held_out) else Counter()


def ids(rows):
    return Counter(row.id for row in rows)


def reported(session):
    state = session.data.report.state
    return state.rows, state.total_rows


@pytest.mark.parametrize("task", TASKS)
def test_site_that_never_trained_evaluates_all_rows(tmp_path, task):
    site = ChangingSite(tmp_path, **TASKS[task])
    site.export(ROWS)
    session = evaluate(site, NEVER_TRAINED)

    trainer = session.trainer
    assert evaluated(session) == ids(ROWS)
    assert trainer.evaluate_shared(trainer.initial_model()).cases == 300
    assert reported(session) == ("unseen", 300)
    assert session.history.overlap == "none"


@pytest.mark.parametrize("task", TASKS)
def test_site_that_trained_evaluates_validation_rows_and_new_rows(tmp_path, task):
    site = ChangingSite(tmp_path, **TASKS[task])
    site.run(ROWS)
    site.export(NEW_ROWS + ROWS)

    session = evaluate(site)
    assert evaluated(session) == site.validation + ids(NEW_ROWS)
    assert reported(session) == ("unseen", 420)


@pytest.mark.parametrize("task", ["features", "group"])
def test_record_of_the_previous_release_gives_validation_rows_and_new_rows(tmp_path, task):
    site = ChangingSite(tmp_path, **TASKS[task])
    site.run(ROWS)
    store = RecordStore(tmp_path)
    store.write(site.start, replace(store.read_record(site.start), details=UNSET))
    returning = [row._replace(id=1000 + row.id) for row in ROWS if row.id in site.training]
    site.export(ROWS + NEW_ROWS + returning)

    expected = site.validation + ids(NEW_ROWS)
    if task == "features":
        expected += ids(returning)
    assert evaluated(evaluate(site)) == expected


def test_leaving_out_only_the_training_rows_causes_no_warning(tmp_path):
    site = ChangingSite(tmp_path)
    site.run(ROWS)
    assert evaluate(site).history.warnings == []


def test_study_without_the_key_keeps_its_validation_split(tmp_path):
    site = ChangingSite(tmp_path)
    site.run(ROWS)
    session = evaluate(site, NEVER_TRAINED, rounds={"last": 0})
    assert evaluated(session) == site.validation
    assert reported(session) == ("", 0)


@pytest.mark.parametrize("table", [None, "next.csv"])
def test_new_row_of_a_trained_group_is_left_out(tmp_path, table):
    site = ChangingSite(tmp_path, split=GROUP)
    site.run(ROWS)
    returning = [Row(id=1000 + row.id, age=99, patient=row.patient, sick=0) for row in ROWS[::3]]
    expected = ids(NEW_ROWS) + ids(row for row in returning if row.id - 1000 in site.validation)
    if table:
        site.export(returning + NEW_ROWS, table)
    else:
        site.export(ROWS + returning + NEW_ROWS)
        expected += site.validation

    assert evaluated(evaluate(site, table=table)) == expected


def test_evaluation_without_the_models_groups_uses_only_former_validation_rows(tmp_path):
    site = ChangingSite(tmp_path, split=GROUP)
    site.run(ROWS)
    origins = {site.start: True}
    site.export(ROWS + NEW_ROWS)
    site.task["options"]["split"] = {"group": "id"}
    assert set(evaluated(evaluate(site, origins))) == set(site.validation)


@pytest.mark.parametrize("task", ["features", "columns", "group"])
def test_new_dataset_with_a_few_equal_rows_is_new_but_an_edited_export_is_not(tmp_path, task):
    site = ChangingSite(tmp_path, **TASKS[task])
    site.run(ROWS)
    trained = [row._replace(patient=f"x{row.patient}") for row in ROWS if row.id in site.training]

    site.export(NEW_ROWS + trained[:2], "next.csv")
    assert evaluated(evaluate(site, table="next.csv")) == ids(NEW_ROWS)

    site.export(trained[:30] + aged(trained[30:]), "next.csv")
    assert not evaluated(evaluate(site, table="next.csv"))


@pytest.mark.parametrize("task", ["features", "columns"])
def test_replaced_table_gives_no_metrics_and_no_total(tmp_path, task):
    site = ChangingSite(tmp_path, **TASKS[task])
    site.run(ROWS)
    site.export(NEW_ROWS)

    session = evaluate(site)
    assert not session.trainer.evaluate_shared(session.trainer.initial_model()).cases
    assert session.data.report.state.lacks_validation
    assert reported(session) == ("unseen", 0)


@pytest.mark.parametrize("model", ["network", "trees"])
def test_new_data_entirely_after_the_splits_start_is_evaluated(tmp_path, model):
    site = ChangingSite(tmp_path, split={"time": "age", "start": 60}, model="trees" if model == "trees" else None)
    site.run(ROWS)
    site.export([row._replace(age=row.age + 100) for row in NEW_ROWS], "next.csv")

    session = evaluate(site, table="next.csv")
    assert evaluated(session) == ids(NEW_ROWS)
    assert session.trainer.samples


def test_separate_validation_file_counts_together_with_the_other_file(tmp_path):
    site = ChangingSite(tmp_path, data={"held_out": tmp_path / "held.csv"})
    site.export(NEW_ROWS, "held.csv")
    site.run(ROWS[:200])
    site.export(ROWS)

    assert evaluated(evaluate(site)) == ids(ROWS[200:] + NEW_ROWS)
    assert evaluated(evaluate(site, NEVER_TRAINED)) == ids(ROWS + NEW_ROWS)


def test_wider_cohort_adds_the_rows_that_the_model_never_saw(tmp_path):
    site = ChangingSite(tmp_path, where={"age": {"from": 40}})
    site.run(ROWS)
    origins = {site.start: True}
    site.task["options"]["where"] = {"age": {"from": 30}}

    session = evaluate(site, origins)
    cohort = ids(row for row in ROWS if row.age >= 30)
    assert evaluated(session) == cohort - site.training
    assert reported(session) == ("unseen", cohort.total())


def test_equal_rows_count_as_often_as_they_did_not_train(tmp_path):
    site = ChangingSite(tmp_path, numbers=["age"])
    rows = [row._replace(age=row.id % 3) for row in ROWS + NEW_ROWS]
    site.run(rows[:300])
    site.export(rows)
    assert len(evaluate(site).trainer.task.held_out) == 420 - site.training.total()

    site.export(rows, "next.csv")
    session = evaluate(site, table="next.csv")
    assert (session.history.rows, session.history.overlap) == ("unseen", "unknown")


@pytest.mark.parametrize("cause", ["lost", "restored", "foreign file", "shard"])
def test_site_that_cannot_tell_uses_its_validation_split_and_says_so(tmp_path, cause):
    site = ChangingSite(tmp_path, data={"shards": 2 if cause == "shard" else 1})
    site.run(ROWS)
    origins = {"foreign file": {UNKNOWN_ORIGIN: True}, "shard": NEVER_TRAINED}.get(cause)
    if cause == "lost":
        shutil.rmtree(tmp_path / TRAINED_SAMPLES_DIR)

    session = evaluate(site, origins, last_rounds={site.start: 7 if cause == "restored" else 1})
    assert evaluated(session) == site.validation
    assert session.data.report.state.rows == "split"
    assert session.data.report.warnings


@pytest.mark.parametrize("exchange", ["sum", "sealed"])
def test_total_stays_at_the_site_without_site_metrics(tmp_path, exchange):
    site = ChangingSite(tmp_path)
    site.export(ROWS)
    assert reported(evaluate(site, NEVER_TRAINED, privacy={"exchange": exchange})) == ("unseen", 0)


@pytest.mark.parametrize(
    "change",
    [
        {"rounds": {"last": 3, "rows": "unseen"}},
        {"privacy": {"epsilon": 1.0}},
        {"task": {"name": "script"}},
    ],
)
def test_key_is_rejected_with_training_epsilon_or_a_program(change):
    with pytest.raises(ConfigurationError, match=r"rounds\.rows"):
        study_from_mapping({"name": "exam", "initial": "study:earlier", "rounds": UNSEEN} | change)


@pytest.mark.parametrize(("offers_all", "expected"), [(False, ("split", 20)), (True, ("unseen", 60))])
def test_plug_in_decides_whether_its_training_set_is_evaluated(tmp_path, monkeypatch, offers_all, expected):
    def samples(start, stop):
        return Samples(torch.arange(start, stop).float()[:, None], torch.zeros(stop - start, dtype=torch.int64))

    def make_task(validation_start):
        return CustomTask(lambda: torch.nn.Linear(1, 3), samples(0, 40), held_out=samples(validation_start, 60))

    task = make_task(40)
    if offers_all:
        task.with_all_rows_held_out = lambda: make_task(0)
    monkeypatch.setattr(task_loader, "load", lambda *_, **__: task)
    site = ChangingSite(tmp_path)
    site.task = {"name": "own:task", "data": "rows"}
    site.export(ROWS)

    session = evaluate(site, NEVER_TRAINED)
    assert (session.history.rows, len(session.trainer.task.held_out)) == expected


def test_images_that_did_not_train_are_evaluated(tmp_path):
    site = ChangingSite(tmp_path)
    site.data = Data("images", tmp_path / "images")
    options = {"classes": ["cat", "dog"], "architecture": "squeezenet1_1", "size": 32}
    site.task = {"name": "image-classification", "data": "rows", "options": options}
    write_classes(site.data.path, ["cat", "dog"])
    site.run()
    task = site.session.trainer.task

    assert evaluate(site).trainer.task.held_out.images == task.held_out.images
    assert {*evaluate(site, NEVER_TRAINED).trainer.task.held_out.images} == {
        *task.training.images,
        *task.held_out.images,
    }


@pytest.mark.parametrize(("origins", "has_doubt"), [(None, True), ({"own": True}, True), ({"own": False}, False)])
def test_prediction_doubts_only_where_the_site_may_have_trained(tmp_path, origins, has_doubt):
    site = ChangingSite(tmp_path)
    site.export(ROWS)
    samples = identify_samples(task_loader.load(site.study.task, site.data, tmp_path), site.data)
    known = origins and {site.start: origins["own"]}

    comparison = SampleHistory(tmp_path, site.study).find_trained(1.0, site.data.path, samples, origins=known)
    assert bool(comparison.doubt) == has_doubt


def find_violation(directory, study, seed):
    """Train and export at random, and evaluate after each export. Return the first violation, or None."""
    directory.mkdir()
    rng = random.Random(f"{study} {seed}")
    table = Table(rng)
    site = ChangingSite(directory, held_out=0.3, **STUDIES[study])
    site.run(table.rows)
    trained = set(site.training)
    has_groups = "group" in study

    def train():
        site.run()
        trained.update(site.training)

    steps = []
    for _ in range(6):
        steps.append(rng.choice([*CHANGES, "append", "append", "reorder"]))
        if steps[-1] == "rename":  # a row that is both edited and renamed between two loads can't be recognized
            train()
        table.apply(steps[-1])
        site.export(table.rows)

        rows = evaluated(evaluate(site))
        separate_copies = set(site.validation) if study == "few columns" else set()  # these count as other rows
        trained_patients = {row.patient for row in table.rows if row.id in trained}
        patients = {row.patient for row in table.rows if row.id in rows}
        has_only_grown = set(steps) <= {"append", "reorder", "train", "follow-up"}
        violations = {
            "a trained row is evaluated": trained & set(rows) - separate_copies,
            "a trained group is evaluated": has_groups and trained_patients & patients,
            "a selected remainder is evaluated": is_selected_remainder(site.validation, rows, table.rows, study),
            "a removed row is evaluated": not rows <= ids(table.rows),
            "an unseen row is left out": has_only_grown and set(ids(table.rows)) - trained - set(rows),
        }
        for name, is_violated in violations.items():
            if is_violated:
                return name, steps

        if steps[-1] == "rename" or rng.random() < 0.4:
            steps.append(rng.choice(["train", "follow-up"]))
            if steps[-1] == "follow-up":
                site.follow_up()
            train()
    return None


@pytest.mark.ci_cases("time-0")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 8))])
@pytest.mark.parametrize("study", STUDIES)
def test_random_history_evaluates_no_trained_row_or_group(tmp_path, study, seed):
    assert find_violation(tmp_path / "site", study, seed) is None


def test_random_histories_detect_a_missing_rule(tmp_path, monkeypatch):
    monkeypatch.setattr(side_rules, "count_missing", lambda *_: 0)
    results = (find_violation(tmp_path / str(seed), "columns", seed) for seed in range(20))
    assert any(result and result[0] == "a trained row is evaluated" for result in results)


@pytest.mark.parametrize(("untrained", "is_certain"), [([False, True, True], True), ([False, False, True], False)])
def test_prediction_is_uncertain_of_omitted_rows_only_if_one_may_be_edited(untrained, is_certain):
    trained = np.array([True, False, False])
    comparison = side_rules.Comparison(trained=trained, untrained=np.array(untrained), validated=np.zeros(3, bool))
    [line] = leave_out_trained(np.array([0, 1, 0]), comparison, "rows")
    assert ("may" not in line.split()) is is_certain
