"""A site's study approvals, stored as files that the operator can write but the node cannot (invariant 16).

    approved/<64 hex digits>      named by the study's digest; contains its name, the approver and the time

The directory is next to the node's configuration, which is read-only for the services.
"""

import contextlib
import os
import pwd
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from appliance.common.errors import OperatorError
from appliance.common.study import Study
from appliance.storage.files import fsync_folder, remove_durably, write_atomically

FOLDER = "approved"


class Approvals:
    """The studies that a site's operator has approved for its data."""

    def __init__(self, folder: Path, accept: Literal["ask", "all"]) -> None:
        """``directory`` contains the node's configuration; ``accept`` is its ``studies.accept`` setting."""
        self._folder = folder / FOLDER
        self._accept = accept

    def require(self, study: Study) -> None:
        """Raise OperatorError unless the study is approved with exactly these settings."""
        if self._accept == "ask" and not self._file(study).is_file():
            name = study.name
            raise OperatorError(
                f"this site has not approved the study {name}; review it (p2pfl-node study show {name}), then "
                f"p2pfl-node study approve {name}"
            )

    def add(self, study: Study, who: str) -> None:
        """Approve a study. Writes nothing if this site approves all studies. Raises OperatorError."""
        if self._accept == "all":
            return
        now = datetime.now(UTC).isoformat(timespec="seconds")
        with self._changing():
            self._folder.mkdir(exist_ok=True)
            self._folder.chmod(0o755)  # readable by the trainer, regardless of the operator's umask
            write_atomically(self._file(study), f"{study.name}, approved by {who}, {now}\n".encode(), 0o644)

    def remove(self, study: Study) -> None:
        """Revoke a study's approval, if it has one. Raises OperatorError."""
        with self._changing():
            if self._file(study).exists():
                remove_durably(self._file(study))
            elif self._folder.is_dir():
                fsync_folder(self._folder)  # an earlier removal may not have reached the disk

    @contextlib.contextmanager
    def _changing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
            advice = "; only root may approve and refuse: sudo p2pfl-node study"
            raise OperatorError(
                f"{self._folder} can't be changed: {cause.strerror}{advice * isinstance(cause, PermissionError)}"
            ) from None

    def _file(self, study: Study) -> Path:
        return self._folder / study.digest.removeprefix("sha256:")


def approver() -> str:
    """Return the name of the invoking user (the original user under sudo), for the approval record."""
    try:
        return os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"uid {os.getuid()}"
