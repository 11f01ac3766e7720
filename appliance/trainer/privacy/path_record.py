"""The record of the files on which each study has spent budget, so that it still counts after a dataset is renamed."""

import contextlib
import json
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from appliance.common.errors import StateError
from appliance.common.file_identity import resolve
from appliance.common.ids import DataName, Digest
from appliance.protocol.privacy_limit import data_paths
from appliance.protocol.settings import Data
from appliance.system.files import read_if_exists, write_atomically

PATHS_NAME = "paths.record"

PathRecord = dict[DataName, dict[Digest, list[str]]]
"""For each study of a dataset, all paths that the dataset has had since the study began."""


def read_paths(directory: Path) -> PathRecord:
    """Return the record in a ledger directory, or an empty one. Raises StateError."""
    path = directory / PATHS_NAME
    content = read_if_exists(path)
    if content is None:
        return {}

    try:
        return msgspec.convert(json.loads(content), PathRecord)  # unlike msgspec, json keeps names that are not UTF-8
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise StateError(
            f"{path} is damaged ({error}); move it away, and configure each renamed dataset under its old name too"
        ) from None


def add_paths(directory: Path, additions: PathRecord) -> None:
    """Extend the record durably. Raises StateError."""
    record = read_paths(directory)
    has_changed = False
    for data, studies in additions.items():
        for digest, paths in studies.items():
            known = record.get(data, {}).get(digest, [])
            if not set(paths) <= set(known):
                record.setdefault(data, {})[digest] = sorted({*known, *paths})
                has_changed = True

    if has_changed:
        write_atomically(directory / PATHS_NAME, json.dumps(record, indent=2).encode())


def record_paths(directory: Path, data: DataName, studies: Iterable[Digest], datasets: Mapping[DataName, Data]) -> None:
    """Record a dataset's present paths for these studies. Raises StateError."""
    if data not in datasets:
        return

    paths = []
    for path in data_paths(datasets[data]):
        paths.append(str(path.absolute()))
        paths.append(str(resolve(path)))
        paths.extend(_find_other_paths(path, datasets))
    add_paths(directory, {data: dict.fromkeys(studies, paths)})


def _find_other_paths(path: Path, datasets: Mapping[DataName, Data]) -> Iterable[str]:
    """Yield the configured paths of the same file, to which nothing would lead once a hard link is removed."""
    for data in datasets.values():
        for other in data_paths(data):
            with contextlib.suppress(OSError):
                if other.samefile(path):
                    yield str(resolve(other))
