"""The states of a site's datasets that studies have summed exactly. The records outlast the studies.

Each is an empty file, ``SUMMED_DIR/DATASET/STUDY+DIGEST``, with the digest of the dataset's files.
"""

from pathlib import Path

from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.system.files import prepare_directory, state_errors, write_atomically
from appliance.trainer.programs.program_files import list_files

SUMMED_DIR = "analyses/summed-data"
"""Relative to the trainer's state directory."""


def record_sum(trainer_dir: Path, study: Study, data: Data) -> None:
    """Record that a study sums the dataset as it is now. Raises StateError."""
    directory = trainer_dir / SUMMED_DIR / study.task.data
    prepare_directory(directory.parent)
    prepare_directory(directory)
    write_atomically(directory / f"{study.name}+{_digest_files(trainer_dir, data)}", b"")


def find_earlier_sums(trainer_dir: Path, study: Study, data: Data) -> list[str]:
    """Return the studies that have summed another state of a study's dataset, the latest first. Raises StateError."""
    directory = trainer_dir / SUMMED_DIR / study.task.data
    with state_errors("read", directory):
        records = sorted(directory.glob("[!.]*+*"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
    if not records:
        return []

    present = _digest_files(trainer_dir, data)
    names = []
    for record in records:
        name, _, digest = record.name.rpartition("+")
        if digest != present:
            names.append(name)
    return list(dict.fromkeys(names))


def has_changed_since(trainer_dir: Path, data: Data, wall_time: float) -> bool:
    """Return whether a file or a directory of a dataset is newer than ``wall_time``. Raises StateError."""
    with state_errors("read", data.path or trainer_dir):
        return list_files(data, skipped=[trainer_dir]).changed_at > wall_time


def _digest_files(trainer_dir: Path, data: Data) -> str:
    with state_errors("read", data.path or trainer_dir):
        return list_files(data, skipped=[trainer_dir]).content_digest()
