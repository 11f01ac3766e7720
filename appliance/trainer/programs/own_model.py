"""The trainer's side of a script's own model: the state of its personal epochs, and the result."""

import contextlib
import fcntl
import logging
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.protocol.study import Study
from appliance.site.own_model import PENDING_MAGIC, PERSONAL_STATE_PREFIX, pending_path
from appliance.site.work_orders import WorkOrder
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import remove_durably, state_errors
from appliance.trainer.loading.workspace import (
    CHECKPOINT_DIR,
    KEPT_STATE_PREFIX,
    WORKSPACES_DIR,
    kept_state_path,
    revision_state_path,
    workspace_path,
)
from appliance.trainer.personalization.store import LocalModelStore
from appliance.trainer.programs.bootstrap import own_model_path
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.yielded_scripts import YieldedScripts

STATE_LOST = "can't do its personal epochs, because a restore has removed their state, which backups lack"
NOT_APPROVED = "has not finished its personal epochs, because this site has refused the study or no longer approves it"
NO_MODEL_REMEDY = "This site has only the global model; for one of its own, take part in a new study"

_UNFINISHED_FILE = "program-output.personal"
"""In the workspace, under a reserved name that is not hidden, because a backup omits hidden files."""
_UNFINISHED_MAGIC = b"p2pfl-node unfinished personal epochs 1\n"


class _Unfinished(Struct, frozen=True):
    """Shows that a site expects a model. It is in the workspace, so it outlasts a restore, unlike the epochs' state."""

    study: Study
    has_lost_approval: bool = False


_order_decoder = msgspec.json.Decoder(WorkOrder)
_unfinished_decoder = msgspec.json.Decoder(_Unfinished)

log = logging.getLogger(__name__)


class OwnModel:
    """Methods raise StateError."""

    def __init__(self, trainer_dir: Path, study: Study) -> None:
        self.study = study
        self._store = LocalModelStore(trainer_dir)
        self._workspace = workspace_path(trainer_dir, study)
        self._kept_state = kept_state_path(trainer_dir, study)
        self._pending = pending_path(revision_state_path(trainer_dir, study), study.name)
        self._yielded = YieldedScripts(trainer_dir)
        self._unfinished = self._workspace / _UNFINISHED_FILE

    @property
    def is_pending(self) -> bool:
        """Whether the script has personal epochs that are not done. They may be yet to begin."""
        return self._pending.exists()

    @property
    def has_yielded(self) -> bool:
        """Whether the script has yielded to another study, and has had no work since."""
        return self.study in self._yielded

    def mark_unfinished(self) -> None:
        unfinished = _read_unfinished(self._unfinished)
        is_marked = unfinished is not None and not unfinished.has_lost_approval
        if not is_marked and self.is_pending and self._workspace.exists():
            self._write_unfinished(_Unfinished(self.study))

    def unmark_unfinished(self) -> None:
        if self._unfinished.exists():
            remove_durably(self._unfinished)

    def end_without_approval(self) -> None:
        self._write_unfinished(_Unfinished(self.study, has_lost_approval=True))
        self._remove_state()

    def find_interruption(self) -> str:
        """Return why the personal epochs have ended without a model, as a statement on the script; otherwise ""."""
        unfinished = _read_unfinished(self._unfinished)
        if unfinished is None or self.is_pending:
            return ""
        return NOT_APPROVED if unfinished.has_lost_approval else STATE_LOST

    def _write_unfinished(self, unfinished: _Unfinished) -> None:
        write_checksummed(self._unfinished, _UNFINISHED_MAGIC, msgspec.json.encode(unfinished))

    def read_advance(self) -> int:
        """Return when the personal epochs have last advanced, in nanoseconds since 1970."""
        try:
            return self._pending.stat().st_mtime_ns
        except FileNotFoundError:
            return 0

    def collect(self, program: Program) -> None:
        """Store the model that the script has left, if there is one."""
        path = own_model_path(program.scratch)
        if path.exists():
            self._store.adopt_model(self.study, path)
            log.info("study %s: stored this site's own model", self.study.name)
            self.discard_state()

    def discard_state(self) -> None:
        """End the personal epochs for good."""
        self.unmark_unfinished()
        self._remove_state()

    def _remove_state(self) -> None:
        """Leave the state after the rounds, from which an amendment continues."""
        if not self.is_pending:
            return

        remove_durably(self._pending)
        for directory in self._kept_state.glob(f"*/{PERSONAL_STATE_PREFIX}*"):
            if not directory.parent.is_symlink():  # a script can create links here
                shutil.rmtree(directory, ignore_errors=True)

    def abandon(self) -> None:
        """Forget what a revision has left undone, once the study has finished with another one."""
        self.unmark_unfinished()
        self._yielded.discard(self.study)
        if self.is_pending:
            remove_durably(self._pending)

    @contextlib.contextmanager
    def locked(self, operation: int) -> Iterator[None]:
        """Hold the lock that shows that the script runs. With ``LOCK_NB``, raises BlockingIOError if it is taken."""
        with state_errors("open", self._workspace):
            self._workspace.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(self._workspace, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, operation)
            yield
        finally:
            os.close(descriptor)

    def is_script_running(self) -> bool:
        with contextlib.suppress(BlockingIOError), self.locked(fcntl.LOCK_EX | fcntl.LOCK_NB):
            return False
        return True


def find_pending(trainer_dir: Path) -> list[OwnModel]:
    """Return the own models whose personal epochs are not done. Raises StateError."""
    pattern = pending_path(Path(CHECKPOINT_DIR, f"{KEPT_STATE_PREFIX}*"), "*")
    orders = [
        read_or_default(None, path, PENDING_MAGIC, _order_decoder.decode) for path in trainer_dir.glob(str(pattern))
    ]
    return [OwnModel(trainer_dir, order.study) for order in orders if order is not None]


def find_interrupted(trainer_dir: Path) -> list[OwnModel]:
    """Return the own models whose personal epochs are not done, and have no state. Raises StateError."""
    records = map(_read_unfinished, trainer_dir.glob(f"{WORKSPACES_DIR}/*/{_UNFINISHED_FILE}"))
    models = [OwnModel(trainer_dir, record.study) for record in records if record is not None]
    return [own for own in models if not own.is_pending]


def _read_unfinished(path: Path) -> _Unfinished | None:
    return read_or_default(None, path, _UNFINISHED_MAGIC, _unfinished_decoder.decode)
