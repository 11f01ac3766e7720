"""Histories in which a row's key or its group's ID is not its true identity, and follow-up studies of other cohorts."""

import random

import msgspec
import pytest

from appliance.trainer.evaluation.key_arrays import decode_keys, encode_keys, merge
from appliance.trainer.evaluation.sample_keys import content_keys
from appliance.trainer.evaluation.sample_records import RecordStore, local_record_name
from tests.unit.trainer.changing_table import COLUMNS, GROUP, aged, make_rows
from tests.unit.trainer.row_identities_helpers import ROWS, predict_table, started

pytestmark = pytest.mark.slow


def renumbered(rows):
    return [row._replace(patient=f"p{row.id // 3 + 1}") for row in rows]


@pytest.mark.parametrize("is_follow_up", [False, True])
def test_rows_that_are_equal_only_in_the_listed_columns_keep_their_sides(tmp_path, is_follow_up):
    site = started(tmp_path, split={"columns": ["patient"], "copies": "separate"})
    validation = set(site.validation)
    for rows in (random.Random(0).sample(ROWS, len(ROWS)), ROWS[2:]):
        if is_follow_up:
            site.follow_up()
        site.run(rows)
        assert set(site.validation) == validation & {row.id for row in rows}
        assert site.training.total() + site.validation.total() == len(rows)


@pytest.mark.parametrize("is_follow_up", [False, True])
def test_renumbered_groups_validate_no_trained_row_that_is_also_edited(tmp_path, is_follow_up):
    site = started(tmp_path, split=GROUP)
    training = site.training
    if is_follow_up:
        site.follow_up()
    site.run(renumbered(aged(ROWS[:200]) + ROWS[200:]))
    assert not site.validation & training


@pytest.mark.parametrize(
    ("step", "data", "overlap"), [(1, {}, "unknown"), (1, {"id": "patient"}, "none"), (7, {}, "none")]
)
def test_serial_group_ids_that_no_unedited_row_confirms_are_announced(tmp_path, step, data, overlap):
    rows = [row._replace(patient=str(row.id // 3 * step)) for row in ROWS]
    site = started(tmp_path, rows, split=GROUP, data=data)
    for _ in range(2):
        site.run(aged(aged(rows[:-3])))
        assert site.history.overlap == overlap


def test_trained_row_that_joined_a_validating_group_stays_out_after_an_edit(tmp_path):
    site = started(tmp_path, split=GROUP)
    validation = site.validation
    moved = ROWS[min(site.training)]._replace(patient=ROWS[min(validation)].patient)
    others = [row for row in ROWS if row.id != moved.id]
    site.run([*others, moved])
    site.run(others + aged([moved]))
    assert set(site.validation) == set(validation) - {row.id for row in ROWS if row.patient == moved.patient}


@pytest.mark.parametrize("split", [None, COLUMNS, GROUP])
def test_follow_up_with_another_cohort_of_an_unchanged_table_validates_on_its_whole_split(tmp_path, split):
    later = {"id": {"from": 150}}
    fresh = started(tmp_path / "fresh", split=split, where=later)
    site = started(tmp_path, split=split, where={"id": {"to": 149}})
    site.follow_up()
    site.task["options"]["where"] = later
    site.run()
    assert (site.validation, site.history.overlap) == (fresh.validation, "none")


@pytest.mark.parametrize("is_follow_up", [False, True])
def test_rows_that_were_edited_under_release_0_4_are_announced(tmp_path, is_follow_up):
    site = started(tmp_path)
    edited = started(tmp_path / "edited", aged(ROWS)).session.trainer.task
    store = RecordStore(tmp_path)
    record = store.read_record(site.start)
    released = msgspec.structs.replace(
        record,
        training=encode_keys(merge(decode_keys(record.training), content_keys(edited.training))),
        validation=encode_keys(merge(decode_keys(record.validation), content_keys(edited.held_out))),
        details=msgspec.UNSET,
    )
    store.write(site.start, released)
    if is_follow_up:
        site.follow_up()

    for rows in (aged(ROWS), aged(ROWS) + make_rows(range(300, 330))):
        site.run(rows)
        assert site.history.lacks_validation


def test_prediction_leaves_out_every_copy_of_a_trained_row(tmp_path):
    site = started(tmp_path)
    site.export(ROWS + ROWS)
    assert predict_table(site) == (2 * site.validation.total(), False)


def test_only_personalized_prediction_leaves_out_rows_that_an_earlier_releases_local_model_has_trained_on(tmp_path):
    site = started(tmp_path)
    unseen = site.validation.total() + 150
    site.export(make_rows(range(450)))
    site._load(site.study)
    history = site.history
    record = history._with_current_samples(history._read_own(site.start), trains=True)
    history._store.write(local_record_name(site.start), record)
    assert predict_table(site, is_personalized=True) == (site.validation.total(), False)
    assert predict_table(site) == (unseen, False)


def test_prediction_warns_of_edited_rows_that_a_private_study_has_validated_on(tmp_path):
    site = started(tmp_path, privacy={"epsilon": 50.0})
    site.run(aged(ROWS))
    assert predict_table(site) == (0, True)
