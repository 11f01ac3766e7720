"""Expresses a view in the mounts of a systemd unit.

A hidden path gets an empty file or directory of root mounted over it, and what stays usable inside is mounted again.
``InaccessiblePaths=`` allows no such exception, and would make all hidden datasets look like one file.
"""

from collections.abc import Sequence
from pathlib import Path

from appliance.system import selinux
from appliance.system.files import TRAINER_SERVICE_DIR
from appliance.trainer.confinement.launch_request import ViewEntry
from appliance.trainer.confinement.view import Access
from appliance.trainer_jobs.unit_file import quote_path


class ViewMounts:
    """The mounts of one unit. Raises OperatorError and OSError.

    Attributes:
        sources: what is mounted, by target.
    """

    def __init__(self, entries: Sequence[ViewEntry], directory: Path, *, is_read_only: bool = False) -> None:
        """``directory`` is created for the empty files. Only root may be able to enter its parent."""
        self.sources: dict[Path, Path] = {}
        self._directory = directory
        self._is_read_only = is_read_only
        self._lines: list[str] = []

        directory.mkdir()
        selinux.label_as_data(directory)
        for entry in sorted(entries, key=lambda entry: Path(entry.path)):
            self._add(entry)

    @property
    def settings(self) -> str:
        """The lines for the unit's file."""
        return "".join(self._lines)

    def _add(self, entry: ViewEntry) -> None:
        target = Path(entry.path)
        parent = next((path for path in target.parents if path in self.sources), None)
        if parent is not None and self.sources[parent] != parent:
            self._create(self.sources[parent] / target.relative_to(parent), is_directory=entry.is_directory)

        source = target
        if entry.access is Access.NONE:
            source = self._directory / str(len(self.sources))
            self._create(source, is_directory=entry.is_directory)
        self.sources[target] = source

        # A writable mount elsewhere would undo ProtectSystem=strict.
        is_writable = entry.access is Access.FULL and target.is_relative_to(TRAINER_SERVICE_DIR)
        setting = "BindPaths" if is_writable and not self._is_read_only else "BindReadOnlyPaths"
        self._lines.append(f"{setting}={quote_path(source)}:{quote_path(target)}\n")

    def _create(self, path: Path, *, is_directory: bool) -> None:
        """Create a file that only root can open, or a directory that others can pass through but not list."""
        if not path.parent.exists():
            self._create(path.parent, is_directory=True)
        if is_directory:
            path.mkdir(exist_ok=True)
            path.chmod(0o711)
        else:
            path.touch(mode=0o600)
