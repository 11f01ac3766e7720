"""``data check`` reports what the trainer can't open, and accepts any content."""

import errno
import os

import pytest

from appliance.protocol.settings import Data
from appliance.readiness.access_job import AccessJob
from appliance.trainer_jobs.job import SilentCaller

FILES = ("table.csv", "images/cat/1.png", "images/dog/1.png", "images/dog/notes.txt", "files/a/1.bin", "files/b/2.bin")
FILES += tuple(
    f"MNIST/raw/{part}-{kind}-ubyte" for part in ("train", "t10k") for kind in ("images-idx3", "labels-idx1")
)


@pytest.mark.parametrize(
    ("closed", "expected"),
    [
        ((), []),
        (("notes.txt", "1.bin"), []),
        (("table.csv",), ["data.table", "data.validation"]),
        (("dog/1.png",), ["data.images"]),
        (("1.bin", "2.bin"), ["data.files"]),
        (("t10k-labels-idx1-ubyte",), ["data.mnist"]),
    ],
)
def test_only_files_that_the_trainer_needs_must_open(tmp_path, monkeypatch, closed, expected):
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    os.mkfifo(tmp_path / "pipe")
    datasets = {
        "bundled": Data(),
        "table": Data(source="table", path=tmp_path / "table.csv"),
        "validation": Data(source="table", path=tmp_path / "pipe", held_out=tmp_path / "table.csv"),
        "images": Data(source="images", path=tmp_path / "images"),
        "files": Data(path=tmp_path / "files"),
        "mnist": Data(source="mnist", path=tmp_path),
    }
    real_open = os.open

    def refusing_open(path, *arguments, **options):  # permissions don't stop root
        if str(path).endswith(closed):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", refusing_open)
    assert [problem.partition(":")[0] for problem in AccessJob(datasets).run(SilentCaller())] == expected
