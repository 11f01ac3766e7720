"""Runs ``recording`` in the app's interpreter, and repeats a run with more realistic replies if the ServerApp fails."""

import contextlib
import json
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_lines
from appliance.trainer.flower.capture import require_supported_strategy
from appliance.trainer.flower.exchange_files import read_json
from appliance.trainer.flower.plan import FAILED_ATTEMPT_FILE, Attempt, FailedAttempt, Recording
from appliance.trainer.programs.failures import Failure
from appliance.trainer.programs.program import Program

_LOG_LINES = 40
_MAX_LOG_BYTES = 16_000
_COLOR_CODE = re.compile(r"\x1b\[[0-9;]*m")
"""Flower colors its log even in a file."""


def record(run: str, sites: int, new_program: Callable[[], Program], scratch: Path) -> Recording:
    """Record one run in the directory ``scratch``, which all runs of an app share. Raises OperatorError.

    Each attempt has its own process and working directory, because a ServerApp may keep its state in either.
    """
    recording_path = scratch / f"{run}.json"
    failed_path = scratch / FAILED_ATTEMPT_FILE
    attempt = Attempt()
    unfinished: list[Recording] = []
    while True:
        failed_path.unlink(missing_ok=True)
        with contextlib.closing(new_program()) as program, open(scratch / "log", "wb") as log:
            arguments = ["appliance.trainer.flower.recording", run, sites, json.dumps(attempt)]
            workspace = scratch / f"{run}-{len(unfinished)}"
            program.start(arguments, workspace=workspace, socket=scratch / "none", output=log)
            status = program.wait(timeout_s=None)
            if not status and recording_path.exists():
                break
            failure = program.failure()

        with contextlib.suppress(FileNotFoundError):  # an unsupported strategy may fail on synthetic replies
            require_supported_strategy(read_json(scratch / "strategies.json"))
        if not failed_path.exists():  # the synthetic values are not the cause
            _raise_failure(failure, scratch / "log")

        failed: FailedAttempt = read_json(failed_path)
        following = _next_attempt(attempt, failed)
        if following is None:
            _raise_failure(failure, scratch / "log")
        unfinished.append(failed["recording"])
        attempt = following

    recording: Recording = read_json(recording_path)
    recording["unfinished"] = unfinished
    return recording


def _next_attempt(attempt: Attempt, failed: FailedAttempt) -> Attempt | None:
    """Change the likeliest cause of a failure, or return None if nothing is left. A run has at most four attempts."""
    may_be_index = failed["has_integers"] and failed["is_lookup_error"]
    if may_be_index and attempt.first_index is None:
        return attempt._replace(first_index=0)
    if may_be_index and attempt.first_index == 0:
        return attempt._replace(first_index=1)
    if not attempt.has_relative_steps:
        return attempt._replace(has_relative_steps=True)
    if failed["has_integers"] and attempt.first_index is None:
        return attempt._replace(first_index=0)
    return None


def _raise_failure(failure: Failure, log: Path) -> NoReturn:
    """Print the end of the app's log, and raise OperatorError with the reason why a run has left no recording."""
    if lines := _last_lines(log):
        text = "\n".join(["The app's log ends with:", *lines, ""])
        sys.stderr.write(escape_lines(text))
    if failure.exception:
        raise failure.to_error("the app fails at this site: ")
    raise OperatorError(failure.text)


def _last_lines(log: Path) -> list[str]:
    with log.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _MAX_LOG_BYTES))
        text = file.read(_MAX_LOG_BYTES).decode(errors="replace")
    text = _COLOR_CODE.sub("", text).expandtabs()
    return [f"  {line}" for line in text.splitlines()[-_LOG_LINES:]]
