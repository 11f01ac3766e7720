"""Callback types and helpers that the handlers share."""

from collections.abc import Callable, Iterable

from appliance.common.absence_reasons import Absence
from appliance.common.errors import (
    DiskFullError,
    NoStepError,
    OperatorError,
    PrivacyError,
    StateError,
    UnaccountedError,
)
from appliance.common.ids import Digest
from appliance.federation.rounds.actions import Action
from appliance.federation.rounds.core import NodeCore
from appliance.federation.storage.models import ModelStore
from appliance.protocol.messages import LeaderStatement

Dispatch = Callable[[Iterable[Action]], None]
"""Executes the actions that the core returned for an event."""

DeliverStatement = Callable[[LeaderStatement], None]
"""Delivers a statement that this node broadcasts to the node itself."""


def ignore(_: object) -> None:
    """Discard a job's result."""


def check_model_lost(digest: Digest, core: NodeCore, models: ModelStore) -> None:
    """Tell the core if a failed job found a model corrupt and removed it, so that the model is fetched again."""
    if not models.has(digest):
        core.on_models_removed(frozenset({digest}))


def absence_reason(error: Exception) -> Absence:
    """Map a failure to the absence reason that other sites see. The error text stays on this node."""
    if isinstance(error, DiskFullError):
        return "disk"
    if isinstance(error, StateError):
        return "storage"
    if isinstance(error, PrivacyError) and not isinstance(error, UnaccountedError):
        return "privacy"
    if isinstance(error, OperatorError) and error.kind == NoStepError.kind:
        return "no-step"
    return "task"
