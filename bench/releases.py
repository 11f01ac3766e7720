"""The releases that a benchmark compares: this checkout, and a baseline from the git history or an installation."""

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from appliance.common.errors import OperatorError
from bench.peers.environments import CACHE, REPOSITORY

_PACKAGES = ("appliance", "p2pfl_node", "tests")


@dataclass(frozen=True, slots=True)
class Release:
    """An installation of p2pfl-node: its command, the interpreter that has its SDK, and its source if it has any."""

    command: Sequence[str] = (sys.executable, "-P", "-m", "appliance.cli.main")
    python: str = sys.executable
    python_path: str = str(REPOSITORY)

    @classmethod
    def installed_at(cls, program: Path) -> "Release":
        """Return the release whose ``p2pfl-node`` is in a virtual environment."""
        python = program.absolute().with_name("python")
        if not (program.is_file() and python.is_file()):
            raise OperatorError(f"{program} is not the p2pfl-node of a virtual environment")
        return cls([str(program.absolute())], str(python), "")

    @classmethod
    def at_commit(cls, revision: str) -> "Release":
        """Unpack a commit into ``.bench/``. It runs with this interpreter, and with this checkout's benchmarks."""
        commit = _git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").decode().strip()
        source = CACHE / "releases" / commit
        if not source.is_dir():
            source.parent.mkdir(parents=True, exist_ok=True)
            # The directory gets its name last, so that an interrupted run leaves no partial release.
            unpacked = Path(tempfile.mkdtemp(dir=source.parent))
            archive = _git("archive", commit, *_PACKAGES)
            subprocess.run(["tar", "--extract", "--no-same-owner"], input=archive, cwd=unpacked, check=True)
            (unpacked / "bench").symlink_to("../../../bench")
            unpacked.rename(source)
        return cls(python_path=str(source))


def select_releases(baseline: str | None) -> dict[str, Release]:
    """Return the releases by their name in the output. ``baseline`` is a commit, or the path of a ``p2pfl-node``."""
    releases = {"current": Release()}
    if baseline is None:
        return releases
    if Path(baseline).is_file():
        releases["baseline"] = Release.installed_at(Path(baseline))
    else:
        releases["baseline"] = Release.at_commit(baseline)
    return releases


def _git(*arguments: str) -> bytes:
    result = subprocess.run(["git", *arguments], cwd=REPOSITORY, capture_output=True, check=False)
    if result.returncode != 0:
        raise OperatorError(f"can't find the baseline: `git {' '.join(arguments)}`: {result.stderr.decode().strip()}")
    return result.stdout
