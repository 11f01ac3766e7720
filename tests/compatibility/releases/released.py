"""Extracts the code of released versions from the git history."""

import io
import shutil
import subprocess
import tarfile
from collections.abc import Sequence
from pathlib import Path

from tests.archives import DATA_FILTER

ROOT = Path(__file__).parents[3]


def has_code(release: str) -> bool:
    """Return whether the git history contains a release; a tarball or a shallow clone does not."""
    if shutil.which("git") is None:
        return False
    result = subprocess.run(
        ["git", "cat-file", "-e", f"{release}^{{commit}}"], cwd=ROOT, capture_output=True, check=False
    )
    return result.returncode == 0


def unpack_code(release: str, folder: Path, packages: Sequence[str] = ("appliance",)) -> None:
    """Extract a release's packages into a directory."""
    packed = subprocess.run(["git", "archive", release, *packages], cwd=ROOT, capture_output=True, check=True)
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(folder, **DATA_FILTER)
