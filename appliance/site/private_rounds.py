"""A private script's request to the site's ledger, and its submission."""

import contextlib
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import UNSET, Struct

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import Digest
from appliance.protocol.model_metadata import TRAINING_ROUND, SampleCount
from appliance.site.channel_messages import BeginRequest, Grant
from appliance.site.client import Site
from appliance.site.payloads import to_number
from appliance.site.script_channel import ask
from appliance.site.work import Result, Work
from appliance.site.work_orders import WorkOrder


class LocalReport(Struct, frozen=True, forbid_unknown_fields=True):
    """What ``evaluate`` has returned for a global model. It stays at this site. None stands for NaN and infinity."""

    model: Digest
    samples: SampleCount
    metrics: dict[str, float | None]


class PrivateSite(Site):
    """The connection of a loop that follows ``begin`` and ``submit``. Only it gets the work of a private script."""

    _trains_privately = True


def begin(work: Work, *, is_inquiry: bool = False) -> Grant:
    """Have the ledger allow an attempt at this work, which must not be an initial model. Steps are always charged.

    Raises:
        PrivacyError: the budget is spent.
        OperatorError: the ledger is unusable or unreachable.
    """
    order = msgspec.convert(work.order, WorkOrder)
    if order.recorded_studies is UNSET:
        raise OperatorError(
            "the work lacks the cluster's record of this site's private studies", remedy="upgrade the node"
        )

    request = {
        "kind": order.kind,
        "round": order.round,
        "recorded_studies": order.recorded_studies,
        "is_inquiry": is_inquiry,
    }
    return ask(msgspec.convert(request, BeginRequest), Grant)


def submit(work: Work, grant: Grant, weights: Mapping[str, Any]) -> bool:
    """Submit the weights, the noisy size and the epsilon, and nothing else. Return whether the node took them."""
    if work.kind != TRAINING_ROUND:
        weights = {}
    query = {"samples": grant.rows, "epsilon": grant.epsilon, "mechanism": "dp-sgd"}
    return work._send(Result(weights=work._encode(weights), query=query))


def report_locally(work: Work, metrics: Mapping[str, Any], samples: int) -> None:
    """Show the base model's metrics to this site's operator, before or after ``submit``.

    Raises OperatorError if they are invalid, which must not fail the work.
    """
    values = {str(name): to_number(name, value) for name, value in metrics.items()}
    report = LocalReport(model=work.base or "", samples=samples, metrics=values)
    with contextlib.suppress(NodeGoneError):
        work._site.ask("PUT", f"/v1/studies/{work.study['name']}/evaluation", msgspec.json.encode(report))
