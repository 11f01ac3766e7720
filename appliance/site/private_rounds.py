"""A private script's request to the site's ledger, and its submission.

The trainer or command that starts the script owns the ledger. The script inherits one end of a socket pair, on which
each request and each reply is a line of JSON.
"""

import contextlib
import os
import secrets
import socket
from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Struct

from appliance.common.errors import NodeGoneError, OperatorError, PrivacyError
from appliance.common.ids import Digest, Round
from appliance.common.private_process import LEDGER_VARIABLE
from appliance.protocol.model_metadata import TRAINING_ROUND, SampleCount
from appliance.site.client import Site
from appliance.site.connection import FailureKind
from appliance.site.payloads import to_number
from appliance.site.work import Result, Work
from appliance.site.work_orders import RecordedStudy, WorkOrder

_NO_LEDGER = (
    "this study trains with differential privacy, so its script must run in the process that p2pfl-node trainer, "
    "check or simulate has started; don't start it yourself, or through a launcher"
)


class BeginRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """Asks to begin an attempt at a round.

    Attributes:
        id: the reply repeats it, so that the late reply to an interrupted request never counts for another.
        rows: the true number of training samples. Only a study's first request uses it.
        is_inquiry: whether to ask only if the budget covers the round. The reply then allows no steps.
    """

    id: Annotated[str, Meta(max_length=32)]
    kind: Literal["train", "judge", "describe"]
    round: Round
    recorded_studies: tuple[RecordedStudy, ...]
    rows: SampleCount
    is_inquiry: bool = False


class Grant(Struct, frozen=True, tag=True):
    """Allows one attempt at a round. If it has steps, the ledger has already been charged.

    Attributes:
        rows: the noisy number of training samples.
        steps: the DP-SGD steps of all the round's epochs; 0 unless the work trains, and for an inquiry.
        rate: the Poisson sampling rate.
        noise: the noise multiplier.
        epsilon: what the study has spent at this site, with this attempt.
    """

    rows: int
    steps: int
    rate: float
    noise: float
    epsilon: float


class Refusal(Struct, frozen=True, tag=True):
    reason: str
    why: FailureKind


class BeginReply(Struct, frozen=True):
    id: str
    outcome: Grant | Refusal


class LocalReport(Struct, frozen=True, forbid_unknown_fields=True):
    """What ``evaluate`` has returned for a global model. It stays at this site. None stands for NaN and infinity."""

    model: Digest
    samples: SampleCount
    metrics: dict[str, float | None]


# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
request_decoder = msgspec.json.Decoder(BeginRequest)
_reply_decoder = msgspec.json.Decoder(BeginReply)


class PrivateSite(Site):
    """The connection of a loop that follows ``begin`` and ``submit``. Only it gets the work of a private script."""

    _trains_privately = True


def is_private_process() -> bool:
    """Return whether this process, or an ancestor, was started for a private script."""
    return LEDGER_VARIABLE in os.environ


def require_ledger() -> None:
    """Raise OperatorError unless this process has inherited the socket."""
    _connect().close()


def begin(work: Work, rows: int, *, is_inquiry: bool = False) -> Grant:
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
        "id": secrets.token_hex(8),
        "kind": order.kind,
        "round": order.round,
        "recorded_studies": order.recorded_studies,
        "rows": rows,
        "is_inquiry": is_inquiry,
    }
    outcome = _ask(msgspec.convert(request, BeginRequest))
    if isinstance(outcome, Grant):
        return outcome
    if outcome.why == "privacy":
        raise PrivacyError(outcome.reason)
    raise OperatorError(outcome.reason)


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


def _ask(request: BeginRequest) -> Grant | Refusal:
    """Wait for the reply. The wait ends at the latest when the ledger's owner closes the socket or exits."""
    try:
        with _connect() as channel, channel.makefile("rb") as lines:
            channel.sendall(msgspec.json.encode(request) + b"\n")
            for line in lines:
                reply = _reply_decoder.decode(line)
                if reply.id == request.id:
                    return reply.outcome
    except (OSError, msgspec.MsgspecError) as error:
        raise OperatorError(
            f"the site's privacy ledger does not respond ({error})", remedy="see the trainer's log"
        ) from None
    raise OperatorError("the site's privacy ledger does not respond", remedy="see the trainer's log")


def _connect() -> socket.socket:
    descriptor, _, inode = os.environ.get(LEDGER_VARIABLE, "").partition(":")
    try:
        is_inherited = os.fstat(int(descriptor)).st_ino == int(inode)
    except (OSError, ValueError):
        is_inherited = False
    if not is_inherited:
        raise OperatorError(_NO_LEDGER)

    channel = socket.socket(fileno=os.dup(int(descriptor)))
    channel.settimeout(None)  # the script may have set a default, and the first reply can take minutes
    return channel
