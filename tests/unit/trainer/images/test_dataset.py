"""Listing, class matching and the split of a directory of images."""

import os
import shutil
import unicodedata
from pathlib import Path

import pytest
import torch
from PIL import Image

from appliance.common.data_problems import DataError
from appliance.protocol.settings import Data
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import WarningLine
from appliance.task_types.image_options import ImageOptions
from appliance.trainer.images.dataset import load_datasets, read_images
from appliance.trainer.images.directory import list_images
from tests.unit.trainer.images.samples import save, write_classes

pytestmark = pytest.mark.slow


def names(dataset):
    return {Path(each.path).name for each in dataset.images}


def labels(root, classes, **keys):
    training, validation, _ = read_images(Data("images", root, **keys), classes, size=16)
    return {Path(each.path).parent.name: each.label for each in (*training.images, *validation.images)}


def test_listing_follows_links_once_and_counts_stray_files(tmp_path):
    root = tmp_path / "site"
    for name in ("site/cat/a.PNG", "site/cat/x/y/b.jpeg", "other/c.png", "site/dog/d.png", "site/.cache/e.png"):
        save(tmp_path / name)
    stray = ("cat/.DS_Store", "cat/._a.PNG", "dog/Thumbs.db", "dog/README", "labels.csv", "all.zip")
    for name in (*stray, "dog/scan.dcm"):
        (root / name).write_text("x")
    for link, target in {"cat/0.png": "a.PNG", "cat/up": "..", "cat/x/loop": "..", "bird": "../other"}.items():
        (root / link).symlink_to(target)
    directory = list_images(root)
    assert directory.files == ["bird/c.png", "cat/a.PNG", "cat/x/y/b.jpeg", "dog/d.png", "dog/scan.dcm"]
    assert [int(note.split()[0]) for note in directory.notes] == [len(stray) + 1, 3]


@pytest.mark.parametrize(
    ("files", "named"), [(["cat/a.png", "b.png"], "b.png"), (["train/cat/a.png", "val/cat/a.png"], "val")]
)
def test_layout_without_class_directories_is_rejected(tmp_path, files, named):
    for name in files:
        save(tmp_path / name)
    with pytest.raises(DataError, match=named):
        list_images(tmp_path)
    assert list_images(tmp_path, needs_classes=False).files == sorted(files)


def test_classes_match_by_name_at_a_site_that_lacks_one(tmp_path):
    decomposed = unicodedata.normalize("NFD", "bär")
    write_classes(tmp_path, [decomposed, "DOG", "Katze", "a", "A"], 2)
    save(tmp_path / "a" / os.fsdecode(b"\xe4.png"))
    found = labels(tmp_path, ["ant", "dog", "cat", "bär", "A", "a"], values={"class": {"Katze": "cat"}})
    assert found == {"DOG": 1, "Katze": 2, decomposed: 3, "A": 4, "a": 5}


@pytest.mark.parametrize(("name", "problem"), [("fox/a.png", "unknown-class"), ("cat/fox.png", "unreadable-values")])
def test_bad_data_is_an_error_but_in_private_training_a_warning(tmp_path, name, problem):
    save(write_classes(tmp_path, ["cat", "dog"]) / name).write_bytes(b"")
    arguments = Data("images", tmp_path), ImageOptions(("cat", "dog")), None
    for mode in (ReadMode.INFERRED, ReadMode.PRIVATE_STRICT):
        with pytest.raises(DataError, match="fox") as raised:
            load_datasets(*arguments, mode)
        assert raised.value.problem == problem
    [note] = load_datasets(*arguments, ReadMode.PRIVATE)[2]
    assert isinstance(note, WarningLine)
    assert "fox" in note


def test_split_stays_when_images_are_added_or_the_directory_moves(tmp_path):
    root = write_classes(tmp_path / "a", ["cat", "dog"], 20)
    before = read_images(Data("images", root), ["cat", "dog"])[:2]
    ids = [set(each.sample_ids()) for each in before]
    root = write_classes(root.rename(tmp_path / "b"), ["ant", "cat"], 30)
    after = read_images(Data("images", root), ["ant", "cat", "dog"])[:2]
    assert all(set() < names(old) < names(new) for old, new in zip(before, after, strict=True))
    assert all(old < set(new.sample_ids()) for old, new in zip(ids, after, strict=True))


@pytest.mark.parametrize("group", ["p[0-9]+", "/p([0-9]+)_"])
def test_patient_is_on_one_side_in_all_classes_and_shards(tmp_path, group):
    for patient in range(30):
        for name in ("cat/p{}_left.png", "cat/p{}_right.png", "dog/visit/p{}_1.png"):
            save(tmp_path / name.format(patient))
    shards = [read_images(Data("images", tmp_path, shard=i, shards=2), ["cat", "dog"], group=group) for i in (0, 1)]
    training, validation = ({name.split("_")[0] for each in shards for name in names(each[side])} for side in (0, 1))
    assert not training & validation
    assert sum(len(each[0]) + len(each[1]) for each in shards) == 90
    save(tmp_path / "cat" / "unknown.png")
    with pytest.raises(DataError, match=r"unknown\.png"):
        read_images(Data("images", tmp_path), ["cat", "dog"], group=group)


def test_validation_directory_is_used_whole_and_shares_no_patient(tmp_path):
    data = Data("images", write_classes(tmp_path / "a", ["cat"]), write_classes(tmp_path / "b", ["dog"], 3))
    assert [*map(len, read_images(data, ["cat", "dog"])[:2])] == [10, 3]
    with pytest.raises(DataError, match="same groups"):
        read_images(data, ["cat", "dog"], group="[0-9]+")


def test_images_are_read_for_each_batch_and_change_the_digest(tmp_path):
    training = read_images(Data("images", write_classes(tmp_path, ["cat", "dog"])), ["cat", "dog"], size=16)[0]
    digest, path = training.digest(), Path(training.images[0].path)
    save(path)
    assert training.digest() != digest
    [(features, _)] = training.batches([torch.tensor([0])])
    assert features.mean((0, 2, 3)).tolist() == [1, 0, 0]
    shutil.rmtree(path.parent)
    with pytest.raises(DataError, match=path.name):
        next(training.batches([torch.tensor([0])]))


def test_files_that_are_numbered_in_each_class_are_split_independently(tmp_path):
    classes = [f"class{index}" for index in range(20)]
    for name in classes:
        (tmp_path / name).mkdir()
        for index in range(5):
            Image.new("L", (8, 8)).save(tmp_path / name / f"{index}.png")
    assert 10 <= len(read_images(Data("images", tmp_path), classes)[1]) <= 30


def test_ids_tell_apart_uncompressed_images_with_black_areas_or_are_unknown(tmp_path, monkeypatch):
    for index in range(20):
        (tmp_path / "ab"[index % 2]).mkdir(exist_ok=True)
        image = Image.new("L", (512, 512))
        image.paste(index + 1, (100, 100, 200, 200))
        image.save(tmp_path / "ab"[index % 2] / f"{index}.tif")
    training, _, _ = read_images(Data("images", tmp_path), ["a", "b"])
    assert len(set(training.sample_ids())) == len(training)
    monkeypatch.setattr("appliance.trainer.images.dataset.ID_TIMEOUT_S", -1)
    assert read_images(Data("images", tmp_path), ["a", "b"])[0].sample_ids() is None
    monkeypatch.setattr("appliance.trainer.images.dataset.SPLIT_ID_TIMEOUT_S", -1)
    with pytest.raises(DataError, match="separate"):
        read_images(Data("images", tmp_path), ["a", "b"], copies="together")
