"""Tables of labels in the layouts of public datasets, misleading directories, and copies."""

import csv
import shutil
from pathlib import Path

import numpy as np
import pyarrow.csv
import pyarrow.parquet
import pytest
import torch
from msgspec.structs import replace
from PIL import Image

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.common.ids import start_id
from appliance.config.config import load
from appliance.consent.privacy_limit import find_budget
from appliance.protocol.settings import Data, Machine
from appliance.simulation.workers import stop_workers
from appliance.site.work_orders import WorkOrder
from appliance.study_setup.study_file import load_study
from appliance.tables.read_mode import ReadMode
from appliance.task_types.image_options import ImageOptions
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.images.dataset import load_datasets, read_images
from appliance.trainer.images.predict import predict_images
from appliance.trainer.process.study_session import create_trainer
from appliance.trainer_jobs.job import Inputs
from tests.unit.trainer.images.labels_helpers import (
    NEW,
    ROOT,
    TABLE,
    _in_scratch,  # noqa: F401 - a fixture
    drafted,
    labels,
    read,
    warnings,
    write,
    write_chexpert,
)
from tests.unit.trainer.images.task_helpers import CONFIG, SMALL, run, trainer_of


def read_directories(mode=ReadMode.INFERRED, **options):
    return load_datasets(Data("images", ROOT), ImageOptions(("a", "b"), **options), None, mode)


def write_plain(*more_rows):
    write([f"{i}.png" for i in range(20)], "file,class", *(f"{i}.png,{'ab'[i % 2]}" for i in range(20)), *more_rows)


@pytest.mark.parametrize("mode", ReadMode)
def test_isic_has_one_hot_columns_and_no_extensions(mode):
    rows = [f"ISIC_{i:07},{i % 2}.0,{1 - i % 2}.0,0.0" for i in range(20)]
    write([f"ISIC_{i:07}.jpg" for i in range(20)], "image,MEL,NV,UNK", *rows)

    run(*NEW, "--labels", TABLE)
    datasets = read(["NV", "MEL"], mode)

    assert drafted()["classes"] == ["MEL", "NV"]
    assert labels(datasets) == {f"ISIC_{i:07}.jpg": i % 2 for i in range(20)}
    assert not warnings(datasets)


def test_ham10000_has_several_directories_and_keeps_lesions_together():
    files = [f"part_{i % 3}/ISIC_{i}.jpg" for i in range(40)]
    write(files, "lesion_id,image_id,dx", *(f"HAM_{i // 2},ISIC_{i},{'ab'[i % 2]}" for i in range(40)))
    shutil.copytree(ROOT / "part_1", ROOT / "unpacked_again")

    assert "--label" in run(*NEW, "--labels", TABLE, status=1)
    run(*NEW, "--labels", TABLE, "--label", "dx")
    datasets = read(**drafted())

    assert labels(datasets) == {file: i % 2 for i, file in enumerate(files)}
    assert len(datasets.validation) == 2 * len(set(datasets.identity.validation.groups)) > 0
    TABLE.write_text(TABLE.read_text().replace("lesion_id", "other"))
    with pytest.raises(DataError, match="group"):
        read(**drafted())


def test_images_have_the_declared_persons_whatever_their_group():
    files = [f"{i}.png" for i in range(40)]
    write(files, "file,class,lesion_id,nr", *(f"{i}.png,{'ab'[i % 2]},L{i // 2},{i // 10}" for i in range(40)))

    assert read().training.persons is None
    assert len(set(read(site={"id": "nr"}).training.persons)) == 4
    assert read(site={"id": "nr"}, mode=ReadMode.PRIVATE).training.persons is None


@pytest.mark.slow
@pytest.mark.parametrize("mode", [ReadMode.INFERRED, ReadMode.PRIVATE])
@pytest.mark.parametrize("table", [TABLE, Path("labels.parquet")])
@pytest.mark.parametrize("root", [ROOT, ROOT / "train"])
def test_chexpert_has_a_prefix_and_blank_and_uncertain_labels(root, table, mode):
    write_chexpert()
    pyarrow.parquet.write_table(pyarrow.csv.read_csv(TABLE), "labels.parquet")
    site = {"path": root, "labels": table, "columns": {"class": "Pleural Effusion"}}

    with pytest.raises(DataError, match="no class -1"):
        read("01", site=site)
    for values, counts in [({"-1": ""}, [12, 12]), ({"-1": 1, "": 0}, [24, 24]), ({"-1": "", "": 0}, [24, 12])]:
        datasets = read("01", mode, site | {"values": {"class": values}})
        assert np.bincount(list(labels(datasets).values())).tolist() == counts


@pytest.mark.release
def test_chexpert_from_init_to_prediction():
    files = write_chexpert()
    table = ("--labels", TABLE, "--value=-1=", "--value", "=0")
    label = ("--label", "Pleural Effusion")
    advice = run(*NEW, "--labels", TABLE, *label)
    assert "--value" in advice
    assert "patient[0-9]+" in advice

    run("init", "c", "--nodes", 3, "--data", "images:d", *table)
    run("study", "new", "s", "--force", *label, "--group", "patient[0-9]+", *SMALL, *CONFIG)
    run("check", "s.toml", *CONFIG)
    stop_workers()  # they keep the working directory in which they were started
    run("simulate", "s.toml", "--data", "images:d", *table, "--sites", 2, "--rounds", 1)
    stop_workers()

    study = load_study(Path("s.toml"))
    config = load(Path(CONFIG[1]))
    data = config.data["images"]
    assert TABLE.absolute() in set(config.trainer_paths) & set(Inputs.of_data([data]).paths)

    predict_images(study, trainer_of("s").initial_model(), ROOT / "train", Path("out.csv"), data)
    rows = csv.DictReader(Path("out.csv").read_text().splitlines())
    assert [row["label"] for row in rows] == ["1", "0", "", "0"] * (len(files) // 4)


@pytest.mark.parametrize("row", ["../other.png,a", "x\\..\\..\\other.png,a", "{}/other.png,a", "3.png,a", "twice,a"])
def test_invalid_row_is_an_error_but_in_private_training_left_out(tmp_path, row):
    write(["../other.png", "x/twice.png", "y/twice.png"])
    write_plain(row.format(tmp_path))

    with pytest.raises(DataError, match=r"(other|3|twice)\.png"):
        read()
    assert set(labels(read(mode=ReadMode.PRIVATE))) == {f"{i}.png" for i in range(20)} - {row.removesuffix(",a")}


def test_missing_and_unlisted_images_are_named_and_left_out():
    write(["3_mask.png"])
    write_plain("withdrawn.png,a", "valid/3.png,a")

    datasets = read()

    assert len(labels(datasets)) == 20
    assert all(name in warnings(datasets) for name in ("3_mask.png", "withdrawn.png", "valid/3.png"))


def test_validation_directory_uses_the_same_table_or_its_own():
    write(["train/1.png", "valid/1.png"], "file,class", "train/1.png,a", "valid/1.png,b")
    Path("valid.csv").write_text("file,class\n1.png,a\n")
    site = {"path": ROOT / "train", "held_out": ROOT / "valid"}

    assert read(site=site).validation.images[0].label == 1
    assert not warnings(read(site=site))
    assert read(site=site | {"held_out_labels": Path("valid.csv")}).validation.images[0].label == 0


def test_table_of_labels_shares_the_budget_of_its_images():
    write_plain()
    datasets = {"scans": Data("images", ROOT, labels=TABLE, epsilon=1), "alias": Data("table", TABLE)}

    assert find_budget("alias", datasets).set_by == "scans"


@pytest.mark.parametrize(
    "files",
    [
        ["ground_truth/crack/0_mask.png", "test/crack/0.png", "train/good/0.png"],
        ["benign/benign (1).png", "benign/benign (1)_mask_1.png", "normal/normal (1).png"],
        ["HAM10000_images_part_1/a.png", "HAM10000_images_part_2/b.png"],
        ["patient00001/study1/a.png", "patient00002/study1/a.png"],
        ["covid/images/1.png", "covid/masks/1.png", "normal/images/1.png"],
    ],
)
def test_misleading_directories_get_a_warning(files):
    write(files)

    assert "--labels" in run(*NEW)


@pytest.mark.parametrize(
    ("classes", "is_known"),
    [
        (["good", "defect"], True),
        (["OK", "NG"], True),
        (["Uninfected", "Parasitized"], True),
        (["no_mask", "mask"], True),
        (["cat", "dog"], False),
    ],
)
def test_positive_class_is_recognized_or_questioned(classes, is_known):
    write([f"{name}/1.png" for name in classes])

    assert ("--class" not in run(*NEW)) == is_known
    assert drafted()["classes"] == classes


@pytest.mark.slow
@pytest.mark.parametrize("mode", [ReadMode.INFERRED, ReadMode.PRIVATE])
def test_copies_are_counted_and_share_a_side_in_a_new_study(mode):
    write([f"{'ab'[i % 2]}/{i}.png" for i in range(40)])
    for path in list(ROOT.glob("*/*")):
        shutil.copy(path, path.with_stem(f"{path.stem} (1)"))

    assert "40 of 80" in run(*NEW)
    old = read_directories(mode)
    new = read_directories(mode, copies=drafted()["copies"])

    assert "40 of 80" in warnings(old)
    assert set(old.training.sample_ids()) & set(old.validation.sample_ids())
    assert not set(new.training.sample_ids()) & set(new.validation.sample_ids())
    assert len(new.training) < len(labels(new)) == 80


def test_copy_under_another_patient_does_not_validate_and_two_classes_are_named():
    write([f"a/patient{i // 2}/{i}.png" for i in range(40)])
    options = {"group": "patient[0-9]+", "copies": "together"}
    before = read_directories(**options)
    assert "--group" in warnings(read_directories())
    assert not warnings(before)

    (ROOT / "b").mkdir()
    shutil.copy(before.training.images[0].path, ROOT / "b" / f"{before.validation.images[0].group}.png")
    after = read_directories(**options)

    assert after.validation.images == before.validation.images
    assert "two classes" in warnings(after)


def train_round(study, round_, origins):
    """Load the images as a trainer does; return the pixels of those that train, and of those that validate."""
    order = WorkOrder("train", round_, "", study, started_at=1.0, origins=origins)
    history = SampleHistory(Path("state"), study)
    history.begin(order)
    task = create_trainer(study, {"images": Data("images", ROOT)}, Machine(), Path("state"), None, history=history).task
    history.record(order, trains=True)
    return [{Image.open(image.path).tobytes() for image in part.images} for part in (task.training, task.held_out)]


@pytest.mark.ci_cases("a/renamed{}.png-separate-True")
@pytest.mark.slow
@pytest.mark.parametrize("is_follow_up", [False, True])
@pytest.mark.parametrize("copies", ["together", "separate"])
@pytest.mark.parametrize("target", ["a/renamed{}.png", "b/{}.png", "a/{}.bmp"])
def test_renamed_relabelled_or_exported_image_that_trained_does_not_validate(target, copies, is_follow_up):
    write([f"{'ab'[i % 2]}/{i}.png" for i in range(160)])
    run(*NEW, *SMALL)
    study = load_study(Path("s.toml"))
    study = replace(study, task=replace(study.task, options={**drafted(), "copies": copies}))
    trained, _ = train_round(study, 1, {})

    for path in sorted(ROOT.glob("a/*"))[:40]:
        Image.open(path).save(ROOT / target.format(path.stem))
        path.unlink()
    origins = {}
    if is_follow_up:
        origins = {start_id(study.digest, 1.0): True}
        study = replace(study, name="t", initial="study:s")
    _, validating = train_round(study, 2, origins)

    assert bool(validating) == target.endswith(".png")  # another encoding edits half of one class
    assert not trained & validating


def test_image_that_vanishes_during_a_round_is_named():
    write_plain()
    training = read().training
    Path(training.images[0].path).unlink()

    with pytest.raises(DataError, match=f"{training.images[0].name} was removed"):
        next(training.batches([torch.tensor([0])]))


@pytest.mark.parametrize(("options", "choice"), [({"augment": ["x"]}, "flip"), ({"bit_depth": "x"}, "min-max")])
def test_invalid_choice_names_the_valid_ones(options, choice):
    with pytest.raises(OperatorError, match=choice):
        read_images(Data("images", ROOT), ["a", "b"], **options)
