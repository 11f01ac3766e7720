"""The states of a site's datasets that studies have summed exactly. The records outlast the studies.

Each is a file, ``SUMMED_DIR/DATASET/STUDY+DIGEST``, with the digest of the dataset's files. It is empty, or has the
operator's permission with which a script has summed this state after another.
"""

from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.system.files import prepare_directory, state_errors, write_atomically
from appliance.trainer.programs.program_files import list_files

SUMMED_DIR = "analyses/summed-data"
"""Relative to the trainer's state directory."""


class SummedData:
    """The records of a study's dataset. Raises StateError."""

    def __init__(self, trainer_dir: Path, study: Study, data: Data) -> None:
        self._study = study
        self._directory = trainer_dir / SUMMED_DIR / study.task.data
        with state_errors("read", data.path or trainer_dir):
            self._present = list_files(data, skipped=[trainer_dir]).content_digest()
        with state_errors("read", self._directory):
            paths = sorted(self._directory.glob("[!.]*+*"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
            self._permissions = {path.name: path.read_text(errors="replace") for path in paths}

    def find_earlier(self) -> list[str]:
        """Return the studies that have summed another state of the dataset, the latest first."""
        names = [record.rpartition("+")[0] for record in self._permissions if not self._is_present(record)]
        return list(dict.fromkeys(names))

    def record(self, permission: str = "") -> None:
        """Record that the study sums the dataset as it is now."""
        name = f"{self._study.name}+{self._present}"
        if permission or name not in self._permissions:
            prepare_directory(self._directory.parent)
            prepare_directory(self._directory)
            write_atomically(self._directory / name, permission.encode())

    def admit_script(self, permission: str, *, is_starting: bool) -> None:
        """Record a script's sums. Raises OperatorError for changed data, unless an operator has allowed this state.

        A permission covers the state with which it is first used.
        """
        earlier = self.find_earlier()
        is_allowed = any(text and self._is_present(record) for record, text in self._permissions.items())
        if not earlier or is_allowed:
            self.record()
            return
        if permission and permission not in self._permissions.values():
            self.record(permission)
            return

        name = self._study.name
        remedy = f"if enough rows have changed, run p2pfl-node study approve {name} --allow-difference"
        if is_starting:
            remedy += ", after study propose instead of study start"
        raise OperatorError(
            f"the dataset {self._study.task.data} has changed since {earlier[0]} summed it, and the difference between "
            "the exact totals would reveal the changed rows",
            remedy=remedy,
        )

    def _is_present(self, record: str) -> bool:
        return record.endswith(f"+{self._present}")
