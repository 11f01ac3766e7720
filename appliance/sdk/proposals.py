"""Proposes a study without approving it, and follows the proposal until it starts."""

import time
from collections.abc import Callable

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import StudyName
from appliance.common.zero_copy import Buffer
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.sdk.views.studies import PROPOSAL_SUFFIX, StudyView

POLL_INTERVAL_S = 0.5
START_TIMEOUT_S = 120.0
RESTART_TIMEOUT_S = 600.0


def propose(api: NodeApi, study: Study, initial: Buffer | None, bundle: Bundle | None) -> StudyView:
    """Propose a study, and return its state. Raises OperatorError.

    If no operator needs to approve it, this waits up to ``START_TIMEOUT_S`` for its start.
    """
    api.propose_study(study, initial, bundle)

    deadline = time.monotonic() + START_TIMEOUT_S
    view = _fetch_proposal(api, study.name)
    while view.proposal == "starting" and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
        view = _fetch_proposal(api, study.name)
    return view


def await_start(api: NodeApi, name: StudyName, on_wait: Callable[[StudyView], None]) -> None:
    """Return once ``name`` is no proposal. Raises OperatorError if the proposal is refused or deleted, or fails.

    ``on_wait`` is called whenever the reason for the wait changes.
    """
    view = api.study(name).view
    reported = ""
    responded_at = time.monotonic()
    while view.proposal:
        _require_can_start(view)
        if view.text != reported:
            reported = view.text
            on_wait(view)

        time.sleep(POLL_INTERVAL_S)
        try:
            view = _fetch_proposal(api, name)
        except NodeGoneError:
            if time.monotonic() > responded_at + RESTART_TIMEOUT_S:
                raise
        else:
            responded_at = time.monotonic()


def _fetch_proposal(api: NodeApi, name: StudyName) -> StudyView:
    """Return the state of a proposal, or of the study that it has become."""
    status = api.status(name)
    views = {view.name: view for view in status.studies}
    view = views.get(name + PROPOSAL_SUFFIX) or views.get(name)
    if view is None:
        raise OperatorError(f"the proposal {name} was deleted")

    _require_can_start(view)
    return view


def _require_can_start(view: StudyView) -> None:
    if view.proposal in ("refused", "failed"):
        raise OperatorError(f"{view.name} {view.text}; propose it again, or remove it: {view.command}")
