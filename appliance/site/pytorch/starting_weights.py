"""Verifies that a round's training continues from the global model, and not from a copy of the site's own weights."""

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.site.pytorch.first_steps import FirstSteps
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.pytorch.weight_copies import RoundStart, WeightCopies
from appliance.site.pytorch.weight_samples import (
    Sample,
    find_trained_weights,
    match_rounded,
    take_samples,
    values_per_tensor,
)

GLOBAL_MODEL_OVERWRITTEN = "global-model-overwritten"
"""The kind of the error for a script whose own copy of the weights replaces the global model."""

_MAX_TENSORS = 8


class StartingWeights:
    """The site's latest own weights, as an object to keep. It compares the first steps of each round with them."""

    def __init__(self, module: ScriptModule, keep: Sequence[Any], after_load: Callable[[], object] | None) -> None:
        """Raises OperatorError."""
        if after_load is not None and not callable(after_load):
            raise OperatorError("after_load must be a function", remedy="pass it without calling it")
        self._module = module
        self._keep = keep
        self._after_load = after_load

        names = list(find_trained_weights(module))
        self._names = names[:: max(math.ceil(len(names) / _MAX_TENSORS), 1)]
        self._count = values_per_tensor(len(self._names))

        self._of_process = self._sample()
        """What a copy has that is not in ``keep``: the weights as this process has built them or last trained them."""
        self._kept: dict[str, Any] = {"weights": None, "step_length": 0.0}
        self._watch: FirstSteps | None = None

    def state_dict(self) -> dict[str, Any]:
        return self._kept

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._kept = dict(state)

    def refresh_copies(self) -> None:
        """Call the script's ``after_load``. Raises OperatorError."""
        if self._after_load is None:
            return

        before = self._sample()
        with torch.no_grad():
            self._after_load()
        after = self._sample()
        if before and after and not match_rounded(np.concatenate(after), np.concatenate(before)).all():
            raise OperatorError(
                "after_load has changed the model's weights, which were those of the global model",
                kind=GLOBAL_MODEL_OVERWRITTEN,
                remedy="copy in the other direction: from the model into the script's own copy",
            )

    def begin_round(self) -> None:
        """Note the global model, which ``evaluate`` may replace before the first step."""
        tensors = self._find_tensors()
        base = take_samples(tensors, self._count)
        self._watch = None
        if base is None:
            return

        candidates = [self._of_process, self._kept["weights"]]
        earlier = [each for each in candidates if each and list(map(len, each)) == list(map(len, base))]
        own_ids = set(map(id, self._module.parameters()))
        start = RoundStart(tensors=tensors, count=self._count, base=base, earlier=earlier, own_ids=own_ids)
        copies = WeightCopies(start, self._keep, is_refreshed=self._after_load is not None)
        self._watch = FirstSteps(start, copies, self._kept["step_length"], self._fail)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Observe the training that follows ``begin_round``."""
        watch = self._watch
        if watch is None:
            yield
            return

        with watch.watching():
            yield
        self._of_process = self._sample()
        self._kept = {"weights": self._of_process, "step_length": watch.step_length}

    def verify(self, *, is_after_step: bool) -> None:
        """Call it after each epoch or step. Raises OperatorError."""
        if self._watch is not None:
            self._watch.on_pause(is_after_step=is_after_step)

    def _fail(self, culprit: str) -> NoReturn:
        remedy = (
            "pass federate a function as after_load=, which copies the model's weights into that copy. See "
            "docs/reference/training-programs.md#verified-facts"
        )
        if self._after_load is not None:
            remedy = "let after_load copy the model's weights into every such copy, in place"
        raise OperatorError(
            f"training did not continue from the global model: {culprit}. That copy still has this "
            "site's earlier weights, so the site would train alone",
            kind=GLOBAL_MODEL_OVERWRITTEN,
            remedy=remedy,
        )

    def _find_tensors(self) -> list[Tensor]:
        weights = find_trained_weights(self._module)
        return [weights[name] for name in self._names if name in weights]

    def _sample(self) -> list[Sample] | None:
        return take_samples(self._find_tensors(), self._count)
