"""Keeps a study's latest traceback in its workspace, which neither the node nor another study's code can read."""

import logging
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.clock import wall_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.common.text_sanitizing import escape_lines
from appliance.protocol.failure_reports import MAX_TRACEBACK_CHARS
from appliance.protocol.model_metadata import WallTime
from appliance.site.work_orders import WorkOrder
from appliance.system.files import state_errors, write_atomically
from appliance.trainer.loading.workspace import workspace_path

LATEST_FILE = ".p2pfl-node-traceback"
_OMISSION = "\n[...]\n"

log = logging.getLogger(__name__)


class StoredTraceback(Struct, frozen=True, kw_only=True):
    """The content of ``LATEST_FILE``, as JSON.

    Attributes:
        study: the digest of the revision that has failed.
        started_at: ``WorkOrder.started_at``; 0 if the code has run since before the study's start.
        at: the Unix time of the failure.
    """

    study: Digest
    started_at: float
    at: WallTime
    text: str


def printable_traceback(text: str) -> str:
    """Return a traceback as it is shown and released: escaped, and without its middle if it is too long."""
    escaped = escape_lines(text).strip("\n")
    if len(escaped) <= MAX_TRACEBACK_CHARS:
        return escaped

    half = (MAX_TRACEBACK_CHARS - len(_OMISSION)) // 2
    return escaped[:half] + _OMISSION + escaped[-half:]


def store_traceback(trainer_dir: Path, order: WorkOrder, text: str) -> None:
    """Replace the latest traceback of a study's own code. An error is only logged, or it would hide the failure."""
    study = order.study
    if study.task.code_digest is None:
        return

    stored = StoredTraceback(
        study=study.digest, started_at=order.started_at, at=wall_clock().timestamp(), text=printable_traceback(text)
    )
    workspace = workspace_path(trainer_dir, study)
    try:
        with state_errors("create", workspace):
            workspace.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(workspace / LATEST_FILE, msgspec.json.encode(stored))
    except OperatorError as error:
        log.warning("study %s: its traceback is not stored: %s", study.name, error)
