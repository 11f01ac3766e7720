"""Which rows validate after a dataset has changed during a study."""

import shutil
from functools import partial
from threading import Event

import msgspec
import pytest
import torch
from PIL import Image
from torch import nn

from appliance.aggregation.counts import Counts
from appliance.common.clock import system_clock
from appliance.common.ids import compute_digest
from appliance.protocol.settings import IMAGE_TASK, Data
from appliance.trainer.evaluation.sample_records import TRAINED_SAMPLES_DIR, RecordStore
from appliance.trainer.loading import task_loader
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore
from appliance.trainer.task import Samples
from tests.unit.trainer.any_model_helpers import CustomTask
from tests.unit.trainer.changing_table import COLUMNS, GROUP, ChangingSite, aged, make_rows
from tests.unit.trainer.images.samples import write_classes

ROWS = make_rows(range(300))
NEW_ROWS = make_rows(range(300, 450))

pytestmark = pytest.mark.slow


def started(directory, **settings):
    site = ChangingSite(directory, **settings)
    site.run(ROWS)
    return site


@pytest.mark.parametrize("options", [{}, {"split": COLUMNS}, {"model": "trees"}, {"classes": None}])
def test_table_with_every_row_edited_trains_without_metrics(tmp_path, options):
    site = started(tmp_path, **options)
    for kind in ("train", "judge"):
        result = site.run(aged(ROWS), kind)
        assert result.samples == len(ROWS)
        assert result.counts == Counts.empty_for(site.session.trainer).encode()
        assert site.history.lacks_validation


@pytest.mark.parametrize("privacy", [{}, pytest.param({"epsilon": 50.0}, marks=pytest.mark.slow)])
def test_site_whose_validation_rows_are_all_withdrawn_keeps_training(tmp_path, privacy):
    site = started(tmp_path, split=COLUMNS | {"copies": "together"}, privacy=privacy)
    training = site.training
    assert site.run([row for row in ROWS if row.id in training], "train").weights
    assert site.history.lacks_validation


def test_appended_rows_validate_and_a_truncated_export_loses_nothing(tmp_path):
    site = started(tmp_path)
    first = site.validation
    site.run(ROWS + NEW_ROWS)
    grown = site.validation
    assert grown > first

    site.run(ROWS[:100])
    assert site.history.lacks_validation
    site.run(ROWS + NEW_ROWS)
    assert site.validation == grown


def test_revision_counts_changes_of_each_set_across_restarts(tmp_path):
    site = started(tmp_path)
    withdrawn = min(site.training)
    site.run([row for row in ROWS if row.id != withdrawn])
    site.restart()
    site.run()
    revision = site.history.revision
    assert (revision.rows, revision.validation, revision.added, revision.removed) == (1, 0, 0, 1)

    site.run(ROWS + NEW_ROWS)
    revision = site.history.revision
    assert (revision.rows, revision.validation, revision.added, revision.removed) == (2, 1, 151, 0)


@pytest.mark.parametrize("split", [GROUP, GROUP | {"time": "id"}])
def test_groups_keep_their_sides_through_edits_and_new_groups_validate(tmp_path, split):
    site = started(tmp_path, split=split)
    validation = set(site.validation)
    site.run(aged(ROWS[9:]) + NEW_ROWS)
    assert set(site.validation) & set(range(300)) == validation - set(range(9))
    assert max(site.validation) >= 300


def test_new_pseudonyms_with_edits_are_announced(tmp_path):
    site = started(tmp_path, split=GROUP)
    site.run([row._replace(patient=f"new{row.patient}") for row in aged(ROWS)])
    assert site.history.overlap == "unknown"


def test_renumbered_groups_validate_no_trained_row(tmp_path):
    site = started(tmp_path, split=GROUP)
    training = site.training
    site.run([row._replace(patient=f"p{row.id // 3 + 1}") for row in ROWS])
    assert not site.validation & training


@pytest.mark.parametrize("split", [None, COLUMNS, GROUP])
def test_validation_file_loses_the_rows_that_train_and_never_trains_itself(tmp_path, split):
    site = ChangingSite(tmp_path, split=split, data={"held_out": tmp_path / "test.csv"})
    site.export(NEW_ROWS, "test.csv")
    site.run(ROWS)

    site.export(NEW_ROWS + ROWS[:15] + aged(ROWS[15:30]), "test.csv")
    for _ in range(2):
        site.run(ROWS[30:] + NEW_ROWS[:30])
        assert set(site.training) == set(range(30, 330))
        assert set(site.validation) == set(range(330, 450))


def test_row_in_both_files_only_trains_if_it_is_added_during_the_study(tmp_path):
    site = ChangingSite(tmp_path, data={"held_out": tmp_path / "test.csv"})
    site.export(NEW_ROWS[30:], "test.csv")
    site.run(ROWS)
    site.export(NEW_ROWS, "test.csv")
    site.run(ROWS + NEW_ROWS[:30])
    assert set(site.validation) == set(range(330, 450))


@pytest.mark.parametrize("split", [None, COLUMNS, GROUP | COLUMNS])
def test_shards_validate_no_row_that_another_shard_has_trained(tmp_path, split):
    sites = []
    for shard in range(2):
        (tmp_path / str(shard)).mkdir()
        sites.append(started(tmp_path / str(shard), split=split, data={"shards": 2, "shard": shard}))
    trained = sites[0].training + sites[1].training
    edited = set(trained)

    for site in sites:
        site.run(ROWS[100:] + [aged([row])[0] if row.id in edited else row for row in ROWS[:100]])
        trained += site.training
    for site in sites:
        assert site.validation
        assert not site.validation & trained


def test_private_study_moves_no_row_but_its_follow_up_without_epsilon_does(tmp_path):
    edited = aged(ROWS[:100]) + ROWS[100:]
    site = started(tmp_path, privacy={"epsilon": 50.0})
    trained = site.training
    site.run(edited)

    (tmp_path / "fresh").mkdir()
    fresh = ChangingSite(tmp_path / "fresh", privacy={"epsilon": 50.0})
    fresh.run(edited)
    assert (site.validation, site.history.overlap) == (fresh.validation, "none")
    assert site.history.warnings

    site.follow_up()
    del site.privacy["epsilon"]
    site.run()
    assert not site.validation & trained


@pytest.mark.parametrize("is_follow_up", [False, True])
@pytest.mark.parametrize("fault", ["lost", "damaged", "restored"])
def test_record_with_a_gap_is_announced_from_then_on(tmp_path, fault, is_follow_up):
    site = started(tmp_path)
    records = tmp_path / TRAINED_SAMPLES_DIR
    shutil.copytree(records, tmp_path / "backup")
    site.run(aged(ROWS))

    if fault == "damaged":
        (records / site.start).write_bytes(b"")
    else:
        shutil.rmtree(records)
    if fault == "restored":
        shutil.copytree(tmp_path / "backup", records)
    if is_follow_up:
        site.follow_up()

    for _ in range(2):
        site.run(ROWS)
        assert site.history.overlap == "unknown"


class ReleasedRecord(msgspec.Struct):
    """A record as release 0.4 reads and writes it."""

    sources: frozenset[str]
    is_complete: bool
    training: bytes = b""
    validation: bytes = b""


@pytest.mark.parametrize("split", [None, GROUP])
@pytest.mark.parametrize("edits", [0, 1])
def test_record_still_applies_after_rounds_with_release_0_4(tmp_path, split, edits):
    site = started(tmp_path, split=split)
    validation = site.validation
    store = RecordStore(tmp_path)
    store.write(site.start, store.read(site.start, ReleasedRecord))
    site.last_rounds[site.start] = next(site.rounds)

    site.run(aged(ROWS[:edits]) + ROWS[edits:])
    assert set(site.validation) == set(validation) - set(range(edits))
    assert site.history.revision.rows == bool(edits)
    assert (site.history.overlap == "unknown") == bool(edits)


def test_plugin_that_splits_by_position_validates_no_trained_sample(tmp_path, monkeypatch):
    features = torch.arange(100.0)[:, None].repeat(1, 4)

    def load(*_, **__):
        task = CustomTask(partial(nn.Linear, 4, 3))
        task.training, task.held_out = (Samples(part, part[:, 0].long() % 3) for part in features.split(70))
        return task

    monkeypatch.setattr(task_loader, "load", load)
    site = started(tmp_path)
    features = features.roll(10, dims=0)
    site.run(ROWS)
    assert set(site.validation) == set(range(70, 90))
    assert site.training.total() == 80


def test_corrected_class_is_a_change_and_encoding_one_class_again_ends_validation(tmp_path):
    root = write_classes(tmp_path / "images", ["a", "b"], count=20)
    site = ChangingSite(tmp_path)
    site.data = Data("images", root)
    options = {"classes": ["a", "b"], "architecture": "squeezenet1_1", "size": 32, "held_out": 0.4}
    site.task = {"name": IMAGE_TASK, "data": "rows", "options": options | {"copies": "together"}}
    site.run()
    images = site.session.trainer.task.held_out.images
    shutil.move(next(image.path for image in images if image.label == 1), root / "a")
    site.run()
    assert (site.history.revision.validation, len(site.session.trainer.task.held_out)) == (1, len(images))

    for path in (root / "a").iterdir():
        with Image.open(path) as image:
            image.resize((30, 30)).save(path)
    site.run()
    assert (site.history.lacks_validation, len(site.session.trainer.task.training)) == (True, 40)


@pytest.mark.parametrize("enabled", [True, False])
def test_local_model_of_changed_rows_is_removed_in_the_next_round(tmp_path, enabled):
    site = started(tmp_path)
    store = LocalModelStore(tmp_path)
    record = LocalModelRecord(site.study, rows=compute_digest(b"rows"), model=store.put_model(site.study.name, b"old"))
    store.put(record)

    site.run(aged(ROWS))
    local_model = LocalModel(site.session.trainer, site.study, tmp_path, 0, system_clock, enabled=enabled)
    local_model.enqueue(compute_digest(b"base"))
    assert store.get_model(record) is None

    local_model.run(Event(), lambda _: site.session.trainer.initial_model(), lambda _: None)
    assert not store.get(site.study.name).waiting
