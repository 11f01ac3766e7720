"""Answers a script's requests for its site's records."""

import functools
import logging
import socket
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import msgspec

from appliance.common.errors import OperatorError, PrivacyError
from appliance.common.ids import DataName
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.protocol.settings import Data
from appliance.site import channel_messages as messages
from appliance.site.channel_messages import MAX_UNIT_BYTES, Answer, BeginRequest, Chunk, Grant, Question, Refusal, Reply
from appliance.site.records import EncodedRecords
from appliance.trainer.units.listing import Units, list_units
from appliance.trainer.units.unit_set import UnitSet

_CHUNK_BYTES = 4 * 2**20
_CHUNK_UNITS = 256

Begin = Callable[[BeginRequest, int, PrivacyUnit], Grant]

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptLedger:
    """The methods of a ``ScriptAccount``. Without ``begin``, the script can only create an initial model."""

    count: Callable[[int, PrivacyUnit], int]
    begin: Begin | None


class UnitServer:
    """Serves one process of a script. The dataset is listed at the first request, and then stays as it was."""

    def __init__(self, data: Data, name: DataName, ledger: ScriptLedger | None) -> None:
        """Without a ledger, the run is not private: its count is exact, and it may draw any number of batches."""
        self._data = data
        self._name = name
        self._ledger = ledger
        self._rng = SecureRandom()
        self._may_begin = True
        self._granted_steps = 0
        self._granted_rate = 0.0
        self._undelivered = deque[int]()

    def close_ledger(self) -> None:
        """Allow no further round. The script may still evaluate."""
        self._may_begin = False

    def answer(self, question: Question) -> Answer:
        try:
            return self._answer(question)
        except PrivacyError as error:
            return Refusal(reason=str(error), why="privacy")
        except OperatorError as error:
            return Refusal(reason=str(error), why="task")
        except MemoryError:
            return Refusal(reason="the dataset does not fit into the trainer's memory", why="task")

    @functools.cached_property
    def _units(self) -> Units:
        return list_units(self._data, self._name)

    def _answer(self, question: Question) -> Answer:
        units = self._units
        match question:
            case BeginRequest():
                return self._begin(question)
            case messages.SizeRequest():
                return messages.Size(units=self._count())
            case messages.SummaryRequest():
                return messages.Summary(validation_units=len(units.validation.units), warnings=units.warnings)
            case messages.DrawRequest():
                self._draw(question.batch_size)
                return self._next_chunk()
            case messages.RestRequest():
                return self._next_chunk()
            case messages.ValidationRequest():
                remaining = range(question.start, len(units.validation.units))
                chunk = _read_chunk(units.validation, remaining)
                return Chunk(units=chunk, is_last=len(chunk) == len(remaining))

    def _count(self) -> int:
        exact = len(self._units.training.units)
        if self._ledger is None:
            return exact
        return self._ledger.count(exact, self._units.unit)

    def _begin(self, request: BeginRequest) -> Grant:
        self._granted_steps = 0
        if self._ledger is None or self._ledger.begin is None or not self._may_begin:
            raise OperatorError("this run of the script may not take part in rounds")

        grant = self._ledger.begin(request, len(self._units.training.units), self._units.unit)
        self._granted_steps = grant.steps
        self._granted_rate = grant.rate
        return grant

    def _draw(self, batch_size: int) -> None:
        count = len(self._units.training.units)
        if self._ledger is None:
            rate = batch_size / max(count, batch_size)
        elif self._granted_steps:
            self._granted_steps -= 1
            rate = self._granted_rate
        else:
            raise OperatorError("the ledger has not been charged for another batch")
        self._undelivered = deque(self._rng.poisson_sample(count, rate).tolist())

    def _next_chunk(self) -> Chunk:
        chunk = _read_chunk(self._units.training, self._undelivered)
        for _ in chunk:
            self._undelivered.popleft()
        return Chunk(units=chunk, is_last=not self._undelivered)


def _read_chunk(unit_set: UnitSet, indices: Iterable[int]) -> list[EncodedRecords]:
    """Return the first of these units, until they fill a message."""
    chunk = []
    size = 0
    for index in indices:
        records = _read_unit(unit_set, index)
        chunk.append(records)
        size += records.estimate_bytes()
        if size > _CHUNK_BYTES or len(chunk) == _CHUNK_UNITS:
            break
    return chunk


def _read_unit(unit_set: UnitSet, index: int) -> EncodedRecords:
    """An unreadable unit fails alone. A refusal would tell the other sites that it exists and was drawn."""
    _, positions = unit_set.units[index]
    try:
        records = unit_set.read(positions)
    except OperatorError as error:
        return EncodedRecords(problem=str(error))
    if records.estimate_bytes() > MAX_UNIT_BYTES:
        return EncodedRecords(problem="the records of one unit exceed 1 GiB")
    return records


def serve(channel: socket.socket, answer: Callable[[Question], Answer]) -> None:
    """Answer requests until the socket is closed, or a request is invalid."""
    try:
        while True:
            request = messages.receive_request(channel)
            messages.send(channel, Reply(id=request.id, answer=answer(request.question)))
    except OSError:
        return
    except msgspec.MsgspecError as error:
        log.warning("a script's request is invalid: %s", error)
