"""The directory, beside a study file, with the files that ``study new --weights`` has pinned in ``task.files``."""

import contextlib
from collections.abc import Mapping
from pathlib import Path

from appliance.common.ids import Digest
from appliance.protocol.bundle import LISTING_FILE
from appliance.protocol.study import Study

SUFFIX = ".files"


def format_listing(digests: Mapping[str, Digest]) -> str:
    """Return the text that ``sha256sum`` prints for these files."""
    return "".join(f"{digest.removeprefix('sha256:')}  {name}\n" for name, digest in digests.items())


def find_files_directory(study: Study, base_dir: Path) -> Path | None:
    """Return the directory in ``base_dir`` whose listing has all files that the study's bundle needs, if there is one.

    The caller verifies the files themselves.
    """
    if not study.task.bundle or not study.task.files:
        return None

    needed = set(format_listing(study.task.files).splitlines())
    candidates = [base_dir / f"{study.name}{SUFFIX}", *sorted(base_dir.glob(f"*{SUFFIX}"))]
    for directory in candidates:
        with contextlib.suppress(OSError, UnicodeDecodeError):
            listing = (directory / LISTING_FILE).read_text(encoding="utf-8")
            if needed.issubset(listing.splitlines()):
                return directory.absolute()
    return None
