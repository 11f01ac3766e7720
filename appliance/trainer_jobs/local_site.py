"""The node on whose behalf a command runs a job."""

import os
from dataclasses import dataclass
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.config.config import DEFAULT_PATH, Config, load
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.trainer_jobs import unit_file


@dataclass(frozen=True, slots=True)
class LocalSite:
    """A node's configuration, and its file. ``config`` is None for a command that runs without one.

    ``load_error`` says why the file in ``P2PFL_CONFIG`` is unusable, so that its node can't be asked for consent.
    """

    file: Path
    config: Config | None
    load_error: str = ""

    @classmethod
    def find(cls, file: Path, *, is_required: bool) -> "LocalSite":
        """Load the configuration for a command that also works without a node."""
        try:
            return cls(file=file, config=load(file))
        except OperatorError as error:
            if is_required:
                raise
            if file != DEFAULT_PATH and os.environ.get("P2PFL_CONFIG"):
                return cls(file=file, config=None, load_error=str(error))
            return cls(file=file, config=None)

    def find_other_installed(self) -> "LocalSite | None":
        """Return this machine's installed node; None if there is none, or if this site is the installed node."""
        if self.is_installed or not unit_file.PACKAGED_UNIT.exists():
            return None
        return LocalSite.find(DEFAULT_PATH, is_required=False)

    @property
    def state(self) -> Path:
        return INSTALLED_STATE_DIR if self.config is None else self.config.state

    @property
    def is_installed(self) -> bool:
        """Whether the node and the trainer are services with their own users."""
        has_packages = unit_file.PACKAGED_UNIT.exists()
        if self.config is None:
            return has_packages
        if self.config.state == INSTALLED_STATE_DIR:
            return True
        return has_packages and self.file.resolve() == DEFAULT_PATH

    @property
    def drops_root(self) -> bool:
        """Whether root runs this command on an installed node, so that a worker must run as the trainer's user."""
        return self.is_installed and os.geteuid() == 0
