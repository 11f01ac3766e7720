"""Which studies this site has approved: files that only its operator can write, and not the node (invariant 16).

    approved/<64 hex digits>      the digest of a study; in the file: its name, who approved it, and when

They lie beside the node's configuration, where the services may read but not write.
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
        """``folder``: where the node's configuration lies; ``accept``: its ``studies.accept``."""
        self._folder = folder / FOLDER
        self._accept = accept

    def require(self, study: Study) -> None:
        """Raise OperatorError unless this very study is approved, with every setting in it."""
        if self._accept == "ask" and not self._file(study).is_file():
            name = study.name
            raise OperatorError(
                f"this site has not approved the study {name}; look at it (p2pfl-node study show {name}), then "
                f"p2pfl-node study approve {name}"
            )

    def add(self, study: Study, who: str) -> None:
        """Approve a study. Writes nothing if this site approves all studies. Raises OperatorError."""
        if self._accept == "all":
            return
        now = datetime.now(UTC).isoformat(timespec="seconds")
        with self._changing():
            self._folder.mkdir(exist_ok=True)
            self._folder.chmod(0o755)  # the trainer must read it, whatever the operator's umask is
            write_atomically(self._file(study), f"{study.name}, approved by {who}, {now}\n".encode(), 0o644)

    def remove(self, study: Study) -> None:
        """Take an approval back, if there is one. Raises OperatorError."""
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
    """Return the user who runs this program, for the record."""
    try:
        return os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return f"uid {os.getuid()}"
