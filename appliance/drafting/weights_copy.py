"""Puts the files of ``study new --weights`` where this site's trainer, and the commands, look for them."""

import contextlib
import filecmp
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.drafting.draft import PinnedFile
from appliance.protocol.bundle import LISTING_FILE
from appliance.study_setup.pinned_files import format_listing
from appliance.system.files import state_errors
from appliance.system.output_files import replacing
from appliance.trainer_jobs.trainer_links import require_trusted_output

_WRITE_PERMISSIONS = 0o222


@contextlib.contextmanager
def linked_weights(weights: Mapping[str, PinnedFile]) -> Iterator[Path | None]:
    """Yield a temporary directory with a link to each file; None if there are no files."""
    if not weights:
        yield None
        return

    with tempfile.TemporaryDirectory(prefix="p2pfl-node.weights.") as directory:
        for name, file in weights.items():
            _link(file.path, Path(directory, name))
        yield Path(directory)


def require_replaceable(directory: Path, weights: Mapping[str, PinnedFile]) -> None:
    """Raise OperatorError unless ``directory`` is absent, or has only what ``write_files_directory`` has written."""
    if not os.path.lexists(directory):
        return

    for file in weights.values():
        locations = (file.path.parent.resolve(), file.path.resolve())
        if any(location.is_relative_to(directory.resolve()) for location in locations):
            raise OperatorError(
                f"{directory} is for the study's copy of the weights", remedy="move the originals out of it"
            )

    with contextlib.suppress(OSError, UnicodeDecodeError):
        listing = (directory / LISTING_FILE).read_text(encoding="utf-8")
        listed = {directory / line.partition("  ")[2] for line in listing.splitlines()}
        present = {path for path in directory.rglob("*") if not path.is_dir()}
        if present - listed == {directory / LISTING_FILE}:
            return
    raise OperatorError(f"{directory} exists", remedy="remove it")


def install_weights(weights: Mapping[str, PinnedFile], code_dir: Path) -> None:
    """Copy the files that ``code_dir`` lacks into it. Raises OperatorError, also if it has others with their names."""
    with state_errors("write", code_dir):
        missing = {}
        for name, file in weights.items():
            target = code_dir / name
            if not os.path.lexists(target):
                missing[target] = file
            elif not target.samefile(file.path) and not filecmp.cmp(target, file.path, shallow=False):
                raise OperatorError(f"{target} is another file, which another study may need")

        for target, file in missing.items():
            _copy(file.path, target)


def write_files_directory(directory: Path, weights: Mapping[str, PinnedFile], installed: Path | None) -> None:
    """Replace ``directory`` by one with the files and their listing. Raises OperatorError.

    Args:
        installed: a directory that has the files already, so that links suffice. The originals are never linked,
            because a study's code may overwrite the file that it has loaded.
    """
    require_trusted_output(directory)
    digests = {name: file.digest for name, file in weights.items()}
    with state_errors("write", directory):
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir()
        (directory / LISTING_FILE).write_text(format_listing(digests), encoding="utf-8")

        for name, file in weights.items():
            if installed is None:
                _copy(file.path, directory / name)
            else:
                _link(installed.absolute() / name, directory / name)


def _link(source: Path, link: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(source)


def _copy(source: Path, target: Path) -> None:
    """Write a read-only copy, which appears only once it is complete."""
    require_trusted_output(target)
    target.parent.mkdir(parents=True, exist_ok=True)
    with replacing(target) as temporary:
        shutil.copyfile(source, temporary)
        temporary.chmod(temporary.stat().st_mode & ~_WRITE_PERMISSIONS)
