"""The messages on the socket between a script and the process that has its dataset and its ledger.

Each is MessagePack after its length. The script sends a request, and waits for the reply.
"""

import socket
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from appliance.common.ids import Round
from appliance.site.connection import FailureKind
from appliance.site.records import EncodedRecords
from appliance.site.work_orders import RecordedStudy

MAX_REQUEST_BYTES = 16 * 2**20
"""A request lists all private studies that the site has ever had."""
MAX_UNIT_BYTES = 2**30
MAX_REPLY_BYTES = 2 * MAX_UNIT_BYTES

_LENGTH_BYTES = 8


class _Message(Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    pass


class BeginRequest(_Message, frozen=True):
    """Asks the ledger to begin an attempt at a round. The answer is a ``Grant``.

    Attributes:
        is_inquiry: whether to ask only if the budget covers the round. The grant then allows no steps.
    """

    kind: Literal["train", "judge", "describe"]
    round: Round
    recorded_studies: tuple[RecordedStudy, ...]
    is_inquiry: bool = False


class SizeRequest(_Message, frozen=True):
    """Asks for the ``Size`` of the training set."""


class SummaryRequest(_Message, frozen=True):
    """Asks for the ``Summary`` of the dataset."""


class DrawRequest(_Message, frozen=True):
    """Asks for the first ``Chunk`` of a new Poisson batch. In a private study, the grant sets the rate."""

    batch_size: Annotated[int, Meta(ge=1)]


class RestRequest(_Message, frozen=True):
    """Asks for the next ``Chunk`` of the latest batch."""


class ValidationRequest(_Message, frozen=True):
    """Asks for a ``Chunk`` of the validation set, from the unit at ``start``."""

    start: Annotated[int, Meta(ge=0)]


class Grant(_Message, frozen=True):
    """Allows one attempt at a round. If it has steps, the ledger has already been charged.

    Attributes:
        rows: the noisy number of training units.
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


class Size(_Message, frozen=True):
    """The number of training units. In a private study, it has noise."""

    units: int


class Summary(_Message, frozen=True):
    """The number of validation units, and warnings for the site's operator, which have no numbers from the data."""

    validation_units: int
    warnings: list[str]


class Chunk(_Message, frozen=True):
    units: list[EncodedRecords]
    is_last: bool


class Refusal(_Message, frozen=True):
    reason: str
    why: FailureKind


Question = BeginRequest | SizeRequest | SummaryRequest | DrawRequest | RestRequest | ValidationRequest
Answer = Grant | Size | Summary | Chunk | Refusal


class Request(Struct, frozen=True, forbid_unknown_fields=True):
    """The reply repeats ``id``, so that the late reply to an interrupted request never counts for another."""

    id: Annotated[str, Meta(max_length=32)]
    question: Question


class Reply(Struct, frozen=True):
    id: str
    answer: Answer


# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
_request_decoder = msgspec.msgpack.Decoder(Request)
_reply_decoder = msgspec.msgpack.Decoder(Reply)


def send(channel: socket.socket, message: Request | Reply) -> None:
    """Raises OSError."""
    content = msgspec.msgpack.encode(message)
    channel.sendall(len(content).to_bytes(_LENGTH_BYTES) + content)


def receive_request(channel: socket.socket) -> Request:
    """Raises OSError, also at the end of the stream, and ``msgspec.MsgspecError``."""
    return _request_decoder.decode(_receive(channel, MAX_REQUEST_BYTES))


def receive_reply(channel: socket.socket) -> Reply:
    """See ``receive_request``."""
    return _reply_decoder.decode(_receive(channel, MAX_REPLY_BYTES))


def _receive(channel: socket.socket, max_bytes: int) -> bytearray:
    length = int.from_bytes(_receive_exactly(channel, _LENGTH_BYTES))
    if length > max_bytes:
        raise msgspec.DecodeError(f"a message has more than {max_bytes} bytes")
    return _receive_exactly(channel, length)


def _receive_exactly(channel: socket.socket, length: int) -> bytearray:
    content = bytearray(length)
    rest = memoryview(content)
    while rest:
        received = channel.recv_into(rest)
        if not received:
            raise ConnectionError("the socket is closed")
        rest = rest[received:]
    return content
