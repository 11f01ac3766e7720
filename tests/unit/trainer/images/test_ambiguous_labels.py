"""Tables of labels whose headers or paths could be misread."""

import shutil

import numpy as np
import pytest
from PIL import Image

from appliance.common.data_problems import DataError
from appliance.tables.read_mode import ReadMode
from appliance.trainer.images.decoding import survey_images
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
from tests.unit.trainer.images.samples import save
from tests.unit.trainer.images.task_helpers import run

FILES = [f"{i}.png" for i in range(40)]

pytestmark = pytest.mark.slow


def patients(datasets):
    return {image.group for image in (*datasets.training.images, *datasets.validation.images)}


@pytest.mark.parametrize("header", ["patient_id", "Subject", "MRN", "patient_nbr", "participant_id", "case_id"])
def test_patients_are_preferred_to_the_arms_of_a_trial(header):
    write(FILES, f"file,class,group,{header}", *(f"{i}.png,a,arm{i // 10},p{i // 2}" for i in range(40)))

    assert len(patients(read())) == 20
    assert len(patients(read(group="group"))) == 4
    assert len(patients(read(group="patient[0-9]+"))) == 20


def test_column_with_few_values_is_questioned():
    write(FILES, "file,class,group", *(f"{i}.png,a,arm{i // 10}" for i in range(40)))

    assert "arm0" in warnings(read())


def test_one_row_does_not_label_two_directories():
    files = [f"{side}/{file}" for side in ("train", "valid") for file in FILES]
    write(files, "file,class", *(f"{file},a" for file in FILES))

    with pytest.raises(DataError, match="held_out_labels"):
        read(site={"path": ROOT / "train", "held_out": ROOT / "valid"})


def test_rows_of_another_directory_label_nothing_here():
    files = [f"{site}/scans/{file}" for site in ("east", "west") for file in FILES]
    write(files, "file,class", *(f"{file},a" for file in files[20:60]))
    site = {"path": ROOT / "east"}

    for mode in ReadMode:
        assert set(labels(read(mode=mode, site=site))) == {f"scans/{file}" for file in FILES[20:]}

    shutil.rmtree(ROOT / "west")
    with pytest.raises(DataError, match="west"):
        read(site=site)


def test_two_tables_divide_one_directory(tmp_path):
    write(FILES, "file,class", *(f"{file},a" for file in FILES[30:]))
    second = TABLE.rename(tmp_path / "valid.csv")
    write([], "file,class", *(f"{file},a" for file in FILES[:30]))

    datasets = read(site={"held_out": ROOT, "held_out_labels": second})

    assert len(datasets.validation) == 10
    assert not warnings(datasets)


def test_generated_study_keeps_the_patients_of_chexpert_together():
    write_chexpert()

    run(*NEW, "--labels", TABLE, "--label", "Pleural Effusion")

    assert len(patients(read(**drafted()))) == 24


def test_small_bright_objects_are_not_nearly_black():
    pixels = np.full((512, 512), 4, np.uint8)
    pixels[100:104, 100:104] = 255
    path = save(ROOT / "cell.png", Image.fromarray(pixels))

    assert not survey_images([path], 16).depth_warnings(16)
