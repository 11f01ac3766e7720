"""Monthly exports and new years: training, evaluation and prediction agree on the rows that count."""

import random

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.tables.errors import SmallCohortError
from appliance.trainer.evaluation.chance_matches import count_matches
from appliance.trainer.evaluation.sample_records import RecordStore
from appliance.trainer.tabular.holdout_split import group_mask
from tests.unit.trainer.changing_table import COLUMNS, GROUP, Row, aged, make_rows
from tests.unit.trainer.row_identities_helpers import predict_table, started
from tests.unit.trainer.unseen_samples_helpers import evaluate

ROWS = make_rows(range(600))
DECLARED = {"id": "patient"}

pytestmark = pytest.mark.slow


def draw_year(first, *, seed=0, count=1000):
    """Return one row for each patient. By age and label, about a fifth equal a training row of another year."""
    rng = random.Random(f"{first} {seed}")
    return [Row(index, rng.randrange(1800), str(index), rng.randrange(2)) for index in range(first, first + count)]


def count_evaluated(site, table=None):
    """Return the rows of an evaluation and its overlap, and check that a prediction counts as many."""
    session = evaluate(site, table=table)
    count = len(session.trainer.task.held_out)
    assert predict_table(site, table or "rows.csv") == (count, not count or session.history.overlap == "unknown")
    return count, session.history.overlap


@pytest.mark.parametrize("table", [None, "renamed.csv"])
@pytest.mark.parametrize("split", [None, COLUMNS, GROUP])
def test_export_that_edits_only_the_living_gives_the_whole_validation_set_or_none(tmp_path, split, table):
    site = started(tmp_path, ROWS, split=split)
    expected = site.validation.total() if split == GROUP else 0
    assert not evaluate(site).data.report.state.differs_from_initial
    export = [row if row.sick else aged([row])[0] for row in ROWS]

    site.export(export, table or "rows.csv")
    assert count_evaluated(site, table) == (expected, "none")
    assert evaluate(site, table=table).data.report.state.differs_from_initial

    for _ in range(2):
        site.run(export)
        assert (site.validation.total(), site.training.total()) == (expected, len(ROWS) - expected)
        assert site.session.data.report.state.lacks_validation == (split != GROUP)


@pytest.mark.parametrize("has_follow_ups", [False, True])
@pytest.mark.parametrize(("options", "share"), [({}, 0.025), ({"classes": None}, 0.05)])
def test_lost_validation_rows_add_up_over_all_exports(tmp_path, options, share, has_follow_ups):
    site = started(tmp_path, ROWS, split=COLUMNS, **options)
    validation = sorted(site.validation)
    limit = int(share * len(validation))
    for lost in range(1, limit + 2):
        if has_follow_ups:
            site.follow_up()
        site.run([aged([row])[0] if row.id in validation[:lost] else row for row in ROWS])
        assert sorted(site.validation) == (validation[lost:] if lost <= limit else [])


def test_moving_time_boundary_is_no_edit(tmp_path):
    site = started(tmp_path, ROWS[:300], split=COLUMNS | {"time": "id"})
    for end in (400, 500, 600):
        site.run(ROWS[:end])
        assert set(site.validation) == set(range(end * 4 // 5, end))


@pytest.mark.parametrize("split", [None, GROUP])
def test_next_year_counts_whole_although_many_rows_equal_training_rows(tmp_path, split):
    site = started(tmp_path, draw_year(1), split=split, numbers=["age"])
    site.export(draw_year(1001), "next.csv")
    assert count_evaluated(site, "next.csv") == (1000, "none")

    site.export(draw_year(1) + draw_year(1001), "cumulative.csv")
    assert count_evaluated(site, "cumulative.csv") == (1000 + site.validation.total(), "none")


@pytest.mark.parametrize("change", ["pseudonyms", "deletion"])
@pytest.mark.parametrize("data", [{}, DECLARED])
def test_rows_under_other_identifiers_end_validation(tmp_path, data, change):
    rows = draw_year(1)
    site = started(tmp_path, rows, split=GROUP, numbers=["age"], data=data)
    if change == "pseudonyms":
        export = [row._replace(patient=f"x{row.patient}") for row in rows]
    else:
        export = rows[:500] + [row._replace(patient=str(row.id - 1)) for row in rows[501:]]

    site.export(export, "renamed.csv")
    assert count_evaluated(site, "renamed.csv") == (0, "none")
    for table in (export, export + draw_year(1001)):
        site.run(table)
        assert (site.history.lacks_validation, site.training.total()) == (True, len(table))


def test_one_corrected_identifier_does_not_end_validation(tmp_path):
    site = started(tmp_path, ROWS, split=GROUP, data=DECLARED)
    patient = ROWS[min(site.training)].patient
    site.export([row._replace(patient="new") if row.patient == patient else row for row in ROWS])
    assert count_evaluated(site) == (site.validation.total(), "none")


@pytest.mark.parametrize("split", [None, GROUP])
def test_renamed_export_with_few_distinct_rows_is_recognized_or_announced(tmp_path, split):
    rows = [row._replace(age=row.age % 20) for row in draw_year(1)]
    site = started(tmp_path, rows, split=split, numbers=["age"], data=DECLARED)
    site.export([row._replace(patient=f"x{row.patient}") for row in rows], "renamed.csv")
    assert count_evaluated(site, "renamed.csv") == ((1000, "unknown") if split else (site.validation.total(), "none"))


@pytest.mark.parametrize(("changed", "counted", "overlap"), [(1, 0, "none"), (60, 60, "unknown")])
def test_changed_identifiers_are_not_lost_among_chance_matches(tmp_path, changed, counted, overlap):
    rows = draw_year(1)
    site = started(tmp_path, rows, split=GROUP, numbers=["age"], data=DECLARED)
    is_held_out = group_mask([row.patient for row in rows], np.arange(1000), fraction=0.2, seed=0)
    chosen = [row.id for row in rows if not is_held_out[row.id - 1]][:changed]
    site.export([row._replace(patient=f"x{row.id}") if row.id in chosen else row for row in rows] + draw_year(1001))
    count, found = count_evaluated(site)
    assert found == overlap
    assert 0 <= site.validation.total() + 1000 + counted - count < 5


def test_partial_overlap_among_equal_rows_is_announced(tmp_path):
    site = started(tmp_path, draw_year(1), numbers=["age"])
    site.export(draw_year(1)[700:] + draw_year(1001), "next.csv")
    assert count_evaluated(site, "next.csv") == (1300, "unknown")

    site.export(draw_year(1) + draw_year(1001))
    assert evaluate_narrowed(site, {site.start: True}, 500).history.overlap == "unknown"


def test_new_file_that_restarts_at_1_validates_and_says_unknown(tmp_path):
    site = started(tmp_path, draw_year(1), split=GROUP, numbers=["age"])
    site.export(draw_year(1, seed=1) + draw_year(1002, count=1), "next.csv")
    assert count_evaluated(site, "next.csv") == (site.validation.total() + 1, "unknown")


def test_remainder_that_release_0_5_has_selected_is_announced(tmp_path):
    site = started(tmp_path, ROWS)
    site.run(aged(ROWS[:2]) + ROWS[2:])
    store = RecordStore(tmp_path)
    record = store.read_record(site.start)
    store.write(site.start, replace(record, details=replace(record.details, lost_rows=None)))
    assert count_evaluated(site) == (site.validation.total(), "unknown")


@pytest.mark.parametrize("split", [None, COLUMNS, GROUP])
def test_declaring_the_identifier_changes_neither_the_split_nor_the_data(tmp_path, split):
    site = started(tmp_path, ROWS, split=split)
    before = site.validation, site.session.data.report.state
    site.data = replace(site.data, **DECLARED)
    site.restart()
    site.run()
    state = replace(site.session.data.report.state, rows_per_person=0, has_enough_persons=False)
    assert (site.validation, state) == before


@pytest.mark.parametrize("split", [None, {"group": "id"}])
def test_minimum_of_a_cohort_counts_the_declared_identifier(tmp_path, split):
    nine_patients = {"split": split, "where": {"id": {"to": 26}}}
    assert started(tmp_path / "undeclared", ROWS, **nine_patients).training
    with pytest.raises(SmallCohortError):
        started(tmp_path, ROWS, data=DECLARED, **nine_patients)


def evaluate_narrowed(site, origins, first):
    site.task["options"]["where"] = {"id": {"from": first}}
    return evaluate(site, origins)


@pytest.mark.parametrize("split", [None, COLUMNS, GROUP, {"time": "id"}])
def test_narrowed_cohort_has_exactly_the_new_year(tmp_path, split):
    site = started(tmp_path, draw_year(1), split=split, numbers=["age"])
    site.export(draw_year(1) + draw_year(1001))
    session = evaluate_narrowed(site, {site.start: True}, 1001)
    assert (len(session.trainer.task.held_out), session.history.overlap) == (1000, "none")


@pytest.mark.parametrize(
    "options", [{}, {"model": "trees", "split": GROUP}, {"classes": None, "split": {"time": "id"}}]
)
def test_site_below_a_narrowed_minimum_takes_part_like_one_without_rows(tmp_path, options):
    site = started(tmp_path, ROWS, **options)
    origins = {site.start: True}
    site.export(make_rows(range(609)))

    shared = []
    for first in (600, 700):
        session = evaluate_narrowed(site, origins, first)
        trainer = session.trainer
        trainer.dry_run(trainer.initial_model())
        assert not trainer.evaluate_shared(trainer.initial_model()).cases
        shared.append((session.data.report.state, trainer.samples))
    assert shared[0] == shared[1]


@pytest.mark.parametrize(("keeps_cohort", "expected"), [(True, 103), (False, 0)])
def test_unchanged_cohort_needs_no_minimum_of_events(tmp_path, keeps_cohort, expected):
    site = started(tmp_path, ROWS, split=GROUP, where={"age": {"from": 18}})
    site.export([row._replace(sick=int(row.id < 603)) for row in make_rows(range(600, 703))], "next.csv")
    assert len(evaluate(site, table="next.csv", keeps_cohort=keeps_cohort).trainer.task.held_out) == expected


@pytest.mark.parametrize("scale", [3, 300, 30_000, 3_000_000])
def test_independent_samples_match_only_by_chance(scale):
    rng = np.random.default_rng(0)
    for _ in range(100):
        earlier, new = (rng.exponential(scale, rng.integers(300, 2000)).astype(np.uint64) for _ in range(2))
        assert not count_matches(new, earlier).are_beyond_chance
