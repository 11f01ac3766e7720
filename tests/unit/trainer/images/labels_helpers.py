"""What ``test_labels.py`` shares with other tests."""

import sys
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from appliance.protocol.settings import Data
from appliance.study_setup.study_file import load_study
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import WarningLine
from appliance.task_types.image_options import ImageOptions
from appliance.trainer.images.dataset import load_datasets
from tests.unit.trainer.images.samples import save

ROOT = Path("d")
TABLE = Path("labels.csv")
NEW = ("study", "new", "s", "--force", "--data", "images:d")


@pytest.fixture(autouse=True)
def _in_scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    monkeypatch.setattr(sys, "path", [*sys.path])


def write(files, *lines):
    """Write a different image to each file, and the lines of the table."""
    for file in files:
        pixels = np.random.default_rng(zlib.crc32(file.encode())).integers(0, 255, (8, 8), np.uint8)
        save(ROOT / file, Image.fromarray(pixels))
    TABLE.write_text("\n".join(lines) + "\n")


def read(classes="ab", mode=ReadMode.INFERRED, site=None, **options):
    data = Data("images", **{"path": ROOT, "labels": TABLE, **(site or {})})
    return load_datasets(data, ImageOptions(tuple(classes), **options), None, mode)


def labels(datasets):
    return {image.name: image.label for image in (*datasets.training.images, *datasets.validation.images)}


def warnings(datasets):
    return " ".join(note for note in datasets.notes if isinstance(note, WarningLine))


def drafted():
    return load_study(Path("s.toml")).task.options


def write_chexpert():
    files = [f"train/patient{i // 2:05}/study{i % 2}/view1_frontal.jpg" for i in range(48)]
    rows = [f"CheXpert-v1.0/{file},Male,{['1.0', '0.0', '-1.0', ''][i % 4]}," for i, file in enumerate(files)]
    write(files, "Path,Sex,Pleural Effusion,Edema", *rows)
    return files
