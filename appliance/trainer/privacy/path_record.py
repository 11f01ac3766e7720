"""The record of the files on which each study has spent budget, so that it still counts after a dataset is renamed."""

import contextlib
import functools
import json
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from appliance.common.errors import StateError
from appliance.common.ids import DataName, Digest
from appliance.consent.privacy_limit import data_paths
from appliance.protocol.settings import Data
from appliance.system.file_identity import FileSet, resolve
from appliance.system.files import read_if_exists, write_atomically

PATHS_NAME = "paths.record"

PathRecord = dict[DataName, dict[Digest, list[str]]]
"""For each study of a dataset, all paths that the dataset has had since the study began.

A dataset also lists the studies that used its files under another name, with the paths to which it has moved since.
"""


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
            f"{path} is damaged ({error})",
            remedy="move it away, and configure each renamed dataset under its old name too",
        ) from None


def add_paths(directory: Path, additions: PathRecord) -> None:
    """Extend the record durably. Raises StateError."""
    record = read_paths(directory)
    has_changed = False
    for data, studies in additions.items():
        for digest, paths in studies.items():
            recorded_studies = record.setdefault(data, {})
            known = set(recorded_studies.get(digest, []))
            if digest in recorded_studies and known.issuperset(paths):
                continue
            recorded_studies[digest] = sorted(known.union(paths))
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
    if paths:
        paths_by_study = dict.fromkeys(studies, paths)
        add_paths(directory, {data: paths_by_study})


def find_studies_on(data: Data, record: PathRecord) -> set[Digest]:
    """Return the studies that are recorded for any of a dataset's present files."""
    files = FileSet(data_paths(data))

    @functools.cache
    def overlaps(path: str) -> bool:
        recorded_files = FileSet([Path(path)])
        return files.overlaps(recorded_files)

    digests: set[Digest] = set()
    for studies in record.values():
        for digest, paths in studies.items():
            if any(overlaps(path) for path in paths):
                digests.add(digest)
    return digests


def record_inherited_studies(directory: Path, datasets: Mapping[DataName, Data]) -> None:
    """Record the studies on each dataset's files under the dataset's name, so that they count after the files move.

    Raises StateError.
    """
    record = read_paths(directory)
    if not record:
        return

    for name, data in datasets.items():
        present = find_studies_on(data, record)
        # No paths yet: a directory would pass a study of one of its files on to all the others.
        without_paths: dict[Digest, list[str]] = {digest: [] for digest in sorted(present)}
        add_paths(directory, {name: without_paths})

        moved = record.get(name, {}).keys() - present
        record_paths(directory, name, sorted(moved), datasets)


def _find_other_paths(path: Path, datasets: Mapping[DataName, Data]) -> Iterable[str]:
    """Yield all configured paths of a file. Once a hard link is removed, its path no longer identifies the file."""
    for data in datasets.values():
        for other in data_paths(data):
            with contextlib.suppress(OSError):
                if other.samefile(path):
                    yield str(resolve(other))
