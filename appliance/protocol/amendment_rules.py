"""The allow-list of the settings that an amendment may change.

The replicated state machine applies it, so each text must stay byte for byte.
"""

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from appliance.protocol.settings import FLOWER_TASK, SCRIPT_TASK
from appliance.protocol.study import InitialModel, Study

AMENDMENT_CANT_START = "amends: these settings continue a study; to start a new one with them, remove this table"
SUMMING_CANT_BE_AMENDED = (
    "a study can't be amended before the sums of its script have ended; stop it, and start a new one"
)

_SECTIONS = ("task", "training", "rounds", "aggregation", "delivery", "privacy")
_SCRIPT_OPTIONS = ("script", "arguments")


def find_unamendable_error(study: Study) -> str:
    """Return why a study of this kind can't be amended; otherwise an empty string."""
    if study.is_summing:
        return SUMMING_CANT_BE_AMENDED
    if not study.kind.has_model:
        return "an analysis can't be amended, because its sums must keep their sites and rows; start a new one"
    if study.privacy.epsilon is not None:
        return "a private study can't be amended, because its noise is planned for its rounds; start a new one"
    if study.is_evaluation_only:
        return "an evaluation trains nothing, so it can't be amended; start a new one"
    if study.task.name == FLOWER_TASK:
        return "a Flower app can't be amended, because its ServerApp sets its rounds; start a new study"
    return ""


def has_bundled_script(study: Study) -> bool:
    """Return whether an amendment may change the study's code, arguments and packages."""
    return study.task.name == SCRIPT_TASK and bool(study.task.bundle)


def changes_code(current: Study, amended: Study) -> bool:
    """Return whether two revisions differ in the code, its arguments or its packages."""
    return _encode(current.task) != _encode(amended.task)


def find_change_error(current: Study, amended: Study) -> str:
    """Return why ``amended`` can't follow ``current``; otherwise an empty string."""
    if error := find_unamendable_error(current):
        return error

    amends = amended.amends
    if amends is UNSET or amends.first != current.first_digest or amends.previous != current.digest:
        return f"the study {current.name} has changed since this amendment was written; amend it again"
    if amended.rounds.last == 0:
        return "rounds.last: must be at least 1"
    if current.privacy.sites and not amended.privacy.sites:
        return "privacy.sites: an amendment can't open a study to all members"
    if amends.reset and not has_bundled_script(current):
        return "only a bundled script has kept state to reset"

    if bool(amended.task.sums) != bool(current.task.sums):
        return "an amendment can't add or remove federated_sum, because a study sums only once; start a new study"

    if key := _find_other_change(current, amended):
        return f"{key}: an amendment can't change this; start a new study from this one's model"
    return ""


def find_model_error(current: InitialModel, amended: InitialModel) -> str:
    """Return why an amendment's description of the model is not that of the study; otherwise an empty string."""
    expected = replace(
        current, task=amended.task, metrics=amended.metrics, bundle=amended.bundle, has_own_loop=amended.has_own_loop
    )
    if amended != expected or bool(amended.bundle) != bool(current.bundle):
        return "the amendment describes another model than the study's"
    return ""


def _find_other_change(current: Study, amended: Study) -> str:
    """Return the first key that differs although an amendment may not change it; otherwise an empty string."""
    expected = _with_allowed_changes(current, amended)
    for section in _SECTIONS:
        before = getattr(expected, section)
        after = getattr(amended, section)
        for key in before.__struct_fields__:
            if _encode([getattr(before, key) or None]) != _encode([getattr(after, key) or None]):
                return f"{section}.{key}"
    return "" if expected.digest == amended.digest else "the study"


def _with_allowed_changes(current: Study, amended: Study) -> Study:
    task = current.task
    if has_bundled_script(current) and has_bundled_script(amended):
        options = {key: value for key, value in task.options.items() if key not in _SCRIPT_OPTIONS}
        options.update({key: value for key, value in amended.task.options.items() if key in _SCRIPT_OPTIONS})
        task = replace(
            task,
            bundle=amended.task.bundle,
            options=options,
            packages=amended.task.packages,
            requirements=amended.task.requirements,
        )

    validation_only = tuple(filter(amended.includes, current.validation_sites))
    return replace(
        current,
        description=amended.description,
        amends=amended.amends,
        task=task,
        rounds=replace(current.rounds, last=amended.rounds.last, validation_only=validation_only or UNSET),
        privacy=replace(current.privacy, sites=amended.privacy.sites),
    )


def _encode(value: object) -> bytes:
    """Return a value's canonical bytes. Unlike ``==``, they tell true from 1."""
    return msgspec.json.encode(value, order="sorted")
