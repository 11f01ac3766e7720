"""Applies a script's arguments, and ``study new --rounds``, to a draft."""

import dataclasses
import re
import shlex
import tomllib
from collections.abc import Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.drafting.draft import Draft
from appliance.drafting.study_text import choose_edit, pair
from appliance.protocol.settings import TaskSettings
from appliance.protocol.versioning import SCRIPT_ARGUMENTS_VERSION
from appliance.study_setup.study_file import parse_study
from appliance.task_types.registry import task_type

_ARGUMENTS_KEY = re.compile(r"(?m)^[ \t]*arguments *=")
_OPTIONS_HEADER = re.compile(r"(?m)^[ \t]*\[task\.options\].*\n")
_ROUNDS_HEADER = re.compile(r"(?m)^[ \t]*\[rounds\].*\n")
_LAST_LINE = re.compile(r"(?m)^[ \t]*last *=.*\n?")
_PATIENCE_LINE = re.compile(r"(?m)^[ \t]*patience *=.*\n?")


def choose_arguments(draft: Draft, arguments: Sequence[str] | None, out: Path, protocol: int) -> Draft:
    """Return the draft of ``out`` with this command line for its script; unchanged for None. Raises OperatorError."""
    if arguments is None:
        return draft

    task = parse_study(draft.text, out).task
    if not _is_script(task) or not task.bundle:
        if not arguments:
            return draft
        raise OperatorError("the arguments after -- are for a script that the study carries; name it after NAME")
    if protocol < SCRIPT_ARGUMENTS_VERSION:
        raise OperatorError(
            f"a script's arguments need protocol {SCRIPT_ARGUMENTS_VERSION}; run p2pfl-node member finalize"
        )

    description = shlex.join(arguments) or "none"
    if former := task_type(task).script_arguments:
        description += f" (instead of {shlex.join(former)})"
    text = _with_arguments(draft.text, arguments)
    return dataclasses.replace(draft, text=text, report=[*draft.report, ("arguments", description)])


def _with_arguments(text: str, arguments: Sequence[str]) -> str:
    expected = tomllib.loads(text)
    expected["task"].setdefault("options", {})["arguments"] = [*arguments]

    line = pair("arguments", [*arguments], "its command line")
    edits = [_OPTIONS_HEADER.sub(lambda header: header[0] + line, text)]
    for key in _ARGUMENTS_KEY.finditer(text):
        # A list may have several lines, and its texts may have brackets, so try each end.
        remaining = text[key.start() :].splitlines(keepends=True)
        for count in range(1, len(remaining) + 1):
            edits.append(text[: key.start()] + line + "".join(remaining[count:]))
    return choose_edit(edits, expected, "task.options.arguments")


def choose_rounds(draft: Draft, rounds: int | None, out: Path) -> Draft:
    """Return the draft of ``out`` with exactly this many rounds; unchanged for None. Raises OperatorError."""
    if rounds is None:
        return draft

    study = parse_study(draft.text, out)
    is_script_or_plugin = _is_script(study.task) or task_type(study.task).imports_code
    if not is_script_or_plugin or not study.kind.has_model or study.is_evaluation_only:
        raise OperatorError("--rounds needs a script or a task that trains; in other study files, set rounds.last")

    text = _with_rounds(draft.text, rounds)
    return dataclasses.replace(draft, text=text, report=[*draft.report, ("rounds", f"{rounds}, no early stopping")])


def _with_rounds(text: str, rounds: int) -> str:
    expected = tomllib.loads(text)
    expected.setdefault("rounds", {})["last"] = rounds
    expected["rounds"].pop("patience", None)

    line = pair("last", rounds, "the number of rounds")
    header = _ROUNDS_HEADER.search(text)
    if header is None:
        edited = f"{text}\n[rounds]\n{line}"
    else:  # a task's options, which precede this table, may have keys with the same names
        rest = _LAST_LINE.sub("", text[header.end() :], count=1)
        rest = _PATIENCE_LINE.sub("", rest, count=1)
        edited = text[: header.end()] + line + rest
    return choose_edit([edited], expected, f"rounds.last = {rounds}")


def _is_script(task: TaskSettings) -> bool:
    return task_type(task).runs_program and not task_type(task).has_server_app
