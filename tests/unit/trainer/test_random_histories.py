"""Seeded histories of a table, in which no trained row validates, and exactly the present rows are used."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from appliance.common.data_problems import DataError
from appliance.trainer.evaluation import shared_samples, side_rules
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.process.dataset_watch import DatasetWatch
from tests.unit.trainer.changing_table import COLUMNS, GROUP, ChangingSite
from tests.unit.trainer.random_histories_helpers import CHANGES, STUDIES, Table, is_selected_remainder

SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed < 4 else pytest.mark.release) for seed in range(8)]
NO_CHANGES = ("reorder", "restart", "follow-up")


def describes_few_persons(site, rows):
    """Return whether a count that leaves the site, in all or of one class, passes for ten persons but has fewer."""
    trainer = site.session.trainer
    patients = {row.id: row.patient for row in rows}
    indices = trainer.evaluation.indices
    ids = trainer.task.held_out.features[indices, 0].int().tolist()
    labels = trainer.task.held_out.targets[indices].tolist()
    counts = trainer.evaluate_shared(trainer.initial_model())
    assert counts.answers[2].tolist() == [labels.count(0), labels.count(1)]

    if ids and len({patients[id_] for id_ in ids}) < 10:
        return True
    if site.session.data.report.state.total_rows and not ids:
        return True
    for label in (0, 1):
        of_class = [patients[id_] for id_, own in zip(ids, labels, strict=True) if own == label]
        if len(set(of_class)) < min(len(of_class), 10):
            return not site.session.data.report.has_small_class  # the node then withholds the figures by class
    return False


def find_violation(directory, study, seed):
    """Run a history. Return the first property that it violates, with the steps so far; None if all hold."""
    directory.mkdir()
    rng = random.Random(seed)
    table = Table(rng)
    held_out = 0.1 if seed % 4 == 3 else 0.3  # the smaller set is near the minimum of persons
    site = ChangingSite(directory, held_out=held_out, data={"id": "patient"}, **STUDIES[study])
    site.run(table.rows)
    trained = set(site.training)

    steps = rng.choices(CHANGES + NO_CHANGES, k=12)
    for count, step in enumerate(steps, start=1):
        validation = site.validation
        revision = site.history.revision
        if step == "restart":
            site.restart()
        elif step == "follow-up":
            site.follow_up()
        else:
            table.apply(step)
            site.export(table.rows)
        site.run()

        trained |= set(site.training)
        present = Counter(row.id for row in table.rows)
        uses_removed_row = not site.training + site.validation <= present
        violations = {
            "a removed row is used": uses_removed_row,
            "a trained row validates": trained & set(site.validation),
            "a row is unused": site.validation and present - site.training - site.validation,
            "a selected remainder validates": is_selected_remainder(validation, site.validation, table.rows, study),
            "a figure describes few persons": not uses_removed_row and describes_few_persons(site, table.rows),
            "a false alarm": site.history.overlap == "unknown",
            "the validation set changes": step in NO_CHANGES and site.validation != validation,
            "a change is counted": step in ("reorder", "restart") and site.history.revision != revision,
        }
        for name, is_violated in violations.items():
            if is_violated:
                return name, steps[:count]
    return None


@pytest.mark.ci_cases("columns-0", "few columns-1", "group-0", "group-3")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("study", STUDIES)
def test_random_history_validates_no_trained_row_and_trains_no_removed_row(tmp_path, study, seed):
    assert find_violation(tmp_path / "site", study, seed) is None


@pytest.mark.ci_cases("time-1", "group and time-0")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("study", STUDIES)
def test_random_history_with_other_settings_and_ids_validates_no_trained_row_unannounced(tmp_path, study, seed):
    rng = random.Random(f"{study} {seed}")
    table = Table(rng)
    site = ChangingSite(tmp_path, held_out=0.6, **STUDIES[study])
    site.run(table.rows)
    trained = set(site.training)
    changes = ("append", "remove", "edit", "edit healthy", "round", "copy", "reorder")

    steps = []
    for _ in range(6):
        steps += rng.sample(changes, 2)
        for step in steps[-2:]:
            table.apply(step)

        steps.append(rng.choice(["renumber", "seed", "cohort", "split"]))
        match steps[-1]:
            case "renumber":
                numbers = rng.sample(range(200), 200)
                table.rows = [row._replace(patient=f"p{numbers[row.id // 3]}") for row in table.rows]
            case "seed":
                site.data = replace(site.data, seed=rng.randrange(100))
            case "cohort":
                site.follow_up()
                site.task["options"]["where"] = {"age": {"from": rng.randrange(20, 36)}}
            case "split":
                site.follow_up()
                site.task["options"]["split"] = rng.choice([COLUMNS, GROUP, {"time": "age"}])

        try:
            site.run(table.rows)
        except DataError as error:
            if error.problem == "trained-rows":
                return
            raise

        assert set(site.training) <= {row.id for row in table.rows}
        assert site.history.overlap == "unknown" or not trained & set(site.validation), " ".join(steps)
        trained |= set(site.training)


@pytest.mark.release
@pytest.mark.parametrize(
    ("owner", "rule", "replacement", "study", "violation"),
    [
        (side_rules, "count_missing", lambda *_: 0, "columns", "a trained row validates"),
        (side_rules, "_MAX_LOST_SHARE", 10, "columns", "a selected remainder validates"),
        (SampleHistory, "_find_records", lambda *_: ([], ""), "columns", "a trained row validates"),
        (shared_samples, "find_persons", lambda _: None, "group", "a figure describes few persons"),
        (DatasetWatch, "has_changed", lambda _: False, "columns", "a removed row is used"),
    ],
)
def test_random_histories_detect_a_missing_rule(tmp_path, monkeypatch, owner, rule, replacement, study, violation):
    monkeypatch.setattr(owner, rule, replacement)
    results = (find_violation(tmp_path / str(seed), study, seed) for seed in range(20))
    assert any(result and result[0] == violation for result in results)
