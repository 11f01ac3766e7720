"""Finds code that carries state from one unit to the next, in ``check`` and ``simulate``.

Forked children compute the samples and losses of the same units in several orders, with the same seed for each unit.
A cache changes no sample. Whatever differs between two runs in one order, fails or takes too long decides nothing.
"""

import functools
import hashlib
import itertools
import os
import random
import select
import signal
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from appliance.dp_sgd.epoch import UnitReader, run_model
from appliance.dp_sgd.samples import Sample
from appliance.site.pytorch.private_rules import refuse
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import tensors_in
from appliance.tensors.seeding import seed_all

_UNITS = 12
_ROTATIONS = 6
_TIMEOUT_S = 20.0

_is_probed = False


class _Result(NamedTuple):
    """The hash of a unit's samples or losses, and the global generators' next numbers. A cache may draw some."""

    samples: bytes
    draws: tuple[float, ...]


_Results = dict[int, _Result]


_SampleLoss = Callable[[Sample], Tensor | None]


def drawing_with_probe(
    draw: Callable[[], Iterable[Any]], reader: UnitReader, model: nn.Module, loss: nn.Module
) -> Callable[[], Iterator[Any]]:
    """Return ``draw``, which now probes the first batch of this process that has several units."""

    def compute_loss(sample: Sample) -> Tensor | None:
        snapshot = ModuleSnapshot(model, loss)  # training undoes these writes too
        try:
            inputs, target = sample
            value: Tensor = loss(run_model(model, inputs), target)
        except Exception:  # a user's code may raise anything, and training omits such a sample
            return None
        finally:
            snapshot.restore()
        return value

    def draw_and_probe() -> Iterator[Any]:
        global _is_probed  # noqa: PLW0603 - a later probe would find the state already filled
        batch = iter(draw())
        first = [] if _is_probed else list(itertools.islice(batch, _UNITS))
        if len(first) > 1:
            _is_probed = True
            require_stateless(reader, first)  # first without the model, which may be too slow or on a GPU
            require_stateless(reader, first, compute_loss)
        return itertools.chain(first, batch)

    return draw_and_probe


def require_stateless(reader: UnitReader, units: Sequence[Any], sample_loss: _SampleLoss | None = None) -> None:
    """Raise OperatorError if a unit's results depend on the units before it. The script's own state stays as it is."""
    deadline = time.monotonic() + _TIMEOUT_S
    order = list(range(len(units)))
    compute = functools.partial(_compute_results, reader, units, sample_loss)
    expected = _run_in_child(compute, order, deadline)
    if not expected or expected != _run_in_child(compute, order, deadline):
        return

    rotations = [order[start:] + order[:start] for start in order[1:_ROTATIONS]]
    for other_order in [order[::-1], *rotations]:
        results = _run_in_child(compute, other_order, deadline)
        for index in results.keys() & expected.keys():
            is_comparable = results[index].draws == expected[index].draws
            if is_comparable and results[index].samples != expected[index].samples:
                what = "make_samples" if sample_loss is None else "forward or loss"
                raise refuse(
                    f"a {what} whose result depends on earlier units",
                    "one unit would then change the gradients of others",
                    "remove its growing vocabulary, running statistics, previous sample or own random generator. Use "
                    "constants, and the global generators of torch, numpy.random or random",
                )


def _run_in_child(compute: Callable[[list[int]], _Results], order: list[int], deadline: float) -> _Results:
    """Return the results by index; empty if the child has failed."""
    if time.monotonic() > deadline:
        return {}

    read_end, write_end = os.pipe()
    with open(read_end, "rb") as results, open(write_end, "wb") as output, warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # of threads, whose locks the deadline covers
        try:
            pid = os.fork()
        except OSError:
            return {}
        if not pid:
            try:
                torch.set_num_threads(1)  # the parent's pool does not exist here
                output.write(msgspec.msgpack.encode(compute(order)))
                output.flush()
            finally:
                os._exit(0)

        output.close()
        is_ready, _, _ = select.select([results], [], [], max(0.0, deadline - time.monotonic()))
        content = results.read1() if is_ready else b""  # it fits into one atomic write
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    return msgspec.msgpack.decode(content, type=_Results) if content else {}


def _compute_results(
    reader: UnitReader, units: Sequence[Any], sample_loss: _SampleLoss | None, order: list[int]
) -> _Results:
    results = {}
    for index in order:
        seed_all(index)
        hasher = hashlib.blake2b(digest_size=16)
        has_failed = False
        for sample in reader.read(units[index]):
            result = sample if sample is None or sample_loss is None else sample_loss(sample)
            has_failed |= result is None
            for tensor in tensors_in(result):
                elements = tensor.detach().contiguous().reshape(-1)
                hasher.update(repr((tensor.shape, tensor.dtype)).encode())
                hasher.update(elements.view(torch.uint8).numpy().data)

        if not has_failed:
            draws = (random.random(), np.random.random(), torch.rand(()).item())  # noqa: S311 - only their states matter
            results[index] = _Result(samples=hasher.digest(), draws=draws)
    return results
