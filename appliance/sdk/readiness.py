"""Tells the operator who has approved a study whether this site can run it."""

import time
from typing import NamedTuple

from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.sdk.client import NodeApi
from appliance.sdk.views.status import ReadinessView

TIMEOUT_S = 30.0
"""The longest wait for the trainer's dry run, which then continues in the background."""
SETTLE_S = 3.0
"""The time for the node to apply an approval, and for the trainer to notice that the data was just corrected."""
_POLL_INTERVAL_S = 0.2


class ReadinessReport(NamedTuple):
    """Whether the site is known to be able to run a study, and printable warnings."""

    is_ready: bool
    warnings: list[str]


def await_readiness(api: NodeApi, name: StudyName) -> ReadinessReport:
    """Wait for the dry run of an approved study. It raises no OperatorError, because the approval stands."""
    has_dry_run = True
    try:
        view = _poll(api, name)
        if view is not None and view.state == "unknown":
            has_dry_run = not api.study(name).study.is_private_script
    except OperatorError as error:
        view = ReadinessView(state="unknown", reason=str(error))
    if view is None:
        return ReadinessReport(is_ready=False, warnings=[])

    warnings = list(view.warnings)
    if view.state == "failed":
        text = f"this site can't run {name}: {view.reason}"
        warnings.append(f"{text} (if you change node.toml, run p2pfl-node reload)")
    elif view.state == "unknown":
        if has_dry_run:  # otherwise, this is no finding about the site
            warnings.append(f"it is unknown whether this site can run {name}: {view.reason}")
    elif view.state != "ready":
        warnings.append(f"the dry run of {name} has not finished; for its result: p2pfl-node study show {name}")
    return ReadinessReport(is_ready=view.state == "ready", warnings=[escape_unprintable(text) for text in warnings])


def _poll(api: NodeApi, name: StudyName) -> ReadinessView | None:
    """Return the site's readiness; None if the site has no part in the study."""
    began_at = time.monotonic()
    while True:
        view = api.status(name).readiness.get(name)
        if view is None:
            return None

        timeout_s = 0.0
        if view.state == "checking":
            timeout_s = TIMEOUT_S
        elif view.state in ("unapproved", "failed") or view.warnings:
            timeout_s = SETTLE_S
        if time.monotonic() >= began_at + timeout_s:
            return view
        time.sleep(_POLL_INTERVAL_S)
