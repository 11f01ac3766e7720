"""Describes to the node how a following ServerApp has ended."""

import contextlib
from pathlib import Path

from appliance.site.work_orders import MAX_OUTCOME_LENGTH, ServerAppOutcome
from appliance.trainer.flower import exchange_files as files
from appliance.trainer.programs.failures import Failure


def describe_outcome(start_id: str, status: int, folder: Path, failure: Failure) -> ServerAppOutcome:
    """Return the outcome of a follower that has exited with ``status``. ``failure`` is its cause if it has failed."""
    remarks = files.Remarks(notes=[], may_pause=True)
    with contextlib.suppress(OSError, ValueError):  # the ServerApp got no reply
        remarks = files.read_json(folder / files.REMARKS_FILE)

    if status in (0, files.STUDY_ENDED_STATUS):
        text = "\n".join([str(folder), *remarks["notes"]])[:MAX_OUTCOME_LENGTH]
        return ServerAppOutcome(id=start_id, kind="stopped" if status else "agreed", text=text)

    text = " ".join([f"{failure}.", *remarks["notes"]])[:MAX_OUTCOME_LENGTH]
    if remarks["may_pause"]:
        return ServerAppOutcome(id=start_id, kind="failed", text=text)
    return ServerAppOutcome(id=start_id, kind="failed", text=text, may_pause=False)
