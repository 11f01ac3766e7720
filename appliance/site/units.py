"""What a script may ask about its site's privacy units."""

import os
from collections.abc import Iterator
from numbers import Integral
from typing import ClassVar

from appliance.common.errors import OperatorError, PrivacyError
from appliance.site.channel_messages import (
    Chunk,
    DrawRequest,
    RestRequest,
    Size,
    SizeRequest,
    Summary,
    SummaryRequest,
    ValidationRequest,
)
from appliance.site.records import Records
from appliance.site.script_channel import ask


class Placeholder:
    """``is_used`` says whether ``steps_per_epoch`` has answered without the ledger, whose budget was spent."""

    is_used: ClassVar[bool] = False


def steps_per_epoch(*, batch_size: int) -> int:
    """Return the number of optimizer steps in each call of ``train_private``, for a schedule by steps.

    ```python
    steps = steps_per_epoch(batch_size=64)
    scheduler = OneCycleLR(optimizer, 0.1, epochs=10, steps_per_epoch=steps)
    ```

    In a private study, it follows from the noisy number of the site's training units, and never changes.

    Args:
        batch_size: The ``batch_size`` of ``train_private``.

    Raises:
        OperatorError: The dataset has no declared privacy unit, or can't be read.
    """
    require_batch_size(batch_size)
    try:
        units = count_training_units()
    except PrivacyError:  # the loop reports it to the study, which an exit here would not
        Placeholder.is_used = True
        units = 100 * batch_size  # a warm-up can't divide a single step
    return count_steps(units, batch_size)


def count_steps(units: int, batch_size: int) -> int:
    return max(1, round(units / batch_size))


def require_batch_size(batch_size: object) -> None:
    if not isinstance(batch_size, Integral) or int(batch_size) < 1:
        raise OperatorError(f"batch_size is {batch_size!r}: give a whole number of units, at least 1")


def count_training_units() -> int:
    """In a private study, the number has noise."""
    return ask(SizeRequest(), Size).units


def summarize() -> Summary:
    return ask(SummaryRequest(), Summary)


def draw_batch(batch_size: int) -> Iterator[Records]:
    """Yield the units of a new Poisson batch. In a private study, it uses one of the granted steps."""
    chunk = ask(DrawRequest(batch_size=int(batch_size)), Chunk)
    yield from map(Records, chunk.units)
    while not chunk.is_last:
        chunk = ask(RestRequest(), Chunk)
        yield from map(Records, chunk.units)


class ValidationUnits:
    """The argument of ``evaluate``. Each loop over it yields the ``Records`` of every validation unit."""

    def __init__(self) -> None:
        self._is_open = True
        self._pid = os.getpid()

    def __len__(self) -> int:
        self._require_open()
        return summarize().validation_units

    def __iter__(self) -> Iterator[Records]:
        start = 0
        is_last = False
        while not is_last:
            self._require_open()
            chunk = ask(ValidationRequest(start=start), Chunk)
            for encoded in chunk.units:
                self._require_open()
                yield Records(encoded)
            start += len(chunk.units)
            is_last = chunk.is_last

    def close(self) -> None:
        self._is_open = False

    def _require_open(self) -> None:
        if not self._is_open:
            raise OperatorError("the validation units can be read only while evaluate runs")
        if os.getpid() != self._pid:  # processes would take each other's replies from the socket
            raise OperatorError(
                "the validation units can't be read in another process",
                remedy="set num_workers=0, or make a list of the samples first",
            )
