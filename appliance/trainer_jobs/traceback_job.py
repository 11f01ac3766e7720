"""Reads the traceback that the trainer has stored for a study, and keeps a copy of what the operator has seen."""

import os
import stat
from pathlib import Path
from typing import Any, ClassVar

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, StudyName
from appliance.config.config import Config
from appliance.protocol.failure_reports import MAX_TRACEBACK_CHARS
from appliance.system.files import state_error, write_atomically
from appliance.trainer.loading.stored_traceback import LATEST_FILE, StoredTraceback
from appliance.trainer.loading.workspace import revision_workspace_path
from appliance.trainer_jobs.job import Caller, Job
from appliance.trainer_jobs.trainer_directory import can_read_trainer_dir, trainer_dir

_SHOWN_FILE = f"{LATEST_FILE}.shown"
"""A retry replaces the latest traceback while the operator still reads it."""
_MAX_FILE_BYTES = 8 * MAX_TRACEBACK_CHARS
_decoder = msgspec.json.Decoder(StoredTraceback)


class TracebackJob(Job[StoredTraceback | None], frozen=True):
    """Returns the latest traceback of one start of a study; None if there is none.

    Attributes:
        revisions: the digests of the study's revisions, each of which has its own workspace.
        is_shown: return the traceback that this job has last returned without ``is_shown``.
    """

    result_type: ClassVar[Any] = StoredTraceback | None

    config: Config
    study: StudyName
    revisions: tuple[Digest, ...]
    started_at: float
    is_shown: bool = False

    @property
    def code(self) -> None:
        return None

    @property
    def needs_site_python(self) -> bool:
        return True  # so that root, also without systemd, opens the workspace only as the trainer's user

    def run(self, _: Caller) -> StoredTraceback | None:
        if not can_read_trainer_dir(self.config):
            raise OperatorError("this user can't read the trainer's directory", remedy="run this command with sudo")

        name = _SHOWN_FILE if self.is_shown else LATEST_FILE
        found = []
        for digest in self.revisions:
            stored = _read(self._workspace(digest) / name)
            if stored is not None and stored.study == digest and stored.started_at in (0.0, self.started_at):
                found.append(stored)

        latest = max(found, key=lambda stored: stored.at, default=None)
        if latest is not None and not self.is_shown:
            write_atomically(self._workspace(latest.study) / _SHOWN_FILE, msgspec.json.encode(latest))
        return latest

    def _workspace(self, revision: Digest) -> Path:
        return revision_workspace_path(trainer_dir(self.config), self.study, revision)


def _read(path: Path) -> StoredTraceback | None:
    """Return None if the file is missing. The study's code can replace it with a link, a pipe or anything else."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise state_error("read", path, error) from error

    try:
        is_regular = stat.S_ISREG(os.fstat(fd).st_mode)
        content = os.read(fd, _MAX_FILE_BYTES) if is_regular else b""
    finally:
        os.close(fd)

    try:
        return _decoder.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise OperatorError(f"{path} is damaged", remedy="see the trainer's log for the traceback") from None
