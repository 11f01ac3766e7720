"""Verifies that a script's ``evaluate`` measures the weights that the model has when it is called."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.site.pytorch.module_calls import listening_to_calls
from appliance.site.pytorch.notices import format_names
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.pytorch.weight_samples import (
    Sample,
    find_trained_weights,
    match_rounded,
    name_parameters,
    take_samples,
    values_per_tensor,
)
from appliance.system.steps import has_compiled

OTHER_MODEL_EVALUATED = "other-model-evaluated"
"""The kind of the error for metrics that don't describe the global model."""

_AVERAGE_REMEDY = (
    "To validate and export a moving average, pass it inside the model, as in nn.ModuleDict({'network': network, "
    "'average': average})"
)
_SPOILING_FACTOR = -2.0
_MIN_DIFFERING_SHARE = 0.25
"""Clipping and a norm limit on embeddings change fewer of the weights."""
_MIN_LARGE_CHANGES = 8
"""That so many large changes keep their weights' signs is no accident."""

_Layout = tuple[tuple[str, tuple[int, ...]], ...]
"""The names and shapes of a module's parameters."""


class EvaluatedWeights:
    """The weights with which modules run in one evaluation.

    Only the model, its layers and their copies count. An evaluation that shows none of them is not judged.

    Args:
        is_thorough: whether to go on observing once the model's own weights have run.
    """

    def __init__(self, module: ScriptModule, keep: Sequence[Any], *, is_thorough: bool) -> None:
        self._root = module.root
        self._keep = keep
        self._is_thorough = is_thorough

        weights = find_trained_weights(module)
        self._count = values_per_tensor(len(weights))
        samples = take_samples(list(weights.values()), self._count)
        self._expected = dict(zip(weights, samples, strict=True)) if samples else {}

        self._has_run_own = False
        self._other: nn.Module | None = None
        """The first module that ran with other weights."""
        self._ignored: dict[int, nn.Module] = {}
        """The modules are held, so that no new one gets the ID of an old one."""

    @property
    def is_certain(self) -> bool:
        """Whether the model's own weights have run, and no others."""
        return self._has_run_own and self._other is None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        with listening_to_calls(self._on_call):
            yield
        self._ignored.clear()

    def verify(self) -> None:
        """Raise OperatorError if only other weights have run."""
        if self._other is None or self._has_run_own:
            return

        if id(self._other) in self._own_paths:
            raise OperatorError(
                "evaluate replaced the global weights before it ran the model, as a moving average or an optimizer's "
                "eval() does, so its metrics describe another model",
                kind=OTHER_MODEL_EVALUATED,
                remedy=f"evaluate the model as it is. Call an optimizer's eval() at the end of the loop's body. "
                f"{_AVERAGE_REMEDY}",
            )
        raise OperatorError(
            f"evaluate ran a copy of the model ({type(self._other).__name__}) with other weights, such as this site's "
            "moving average, so its metrics don't describe the global model",
            kind=OTHER_MODEL_EVALUATED,
            remedy=f"evaluate the model that federate gets, or load its weights into the copy. {_AVERAGE_REMEDY}",
        )

    def _on_call(self, module: nn.Module) -> None:
        is_decided = self._has_run_own and (self._other is not None or not self._is_thorough)
        if is_decided or not self._expected or id(module) in self._ignored:
            return

        parameters = name_parameters(module)
        originals = self._find_originals(module, parameters)
        if not originals:
            self._ignored[id(module)] = module
            return

        # A layer that training does not move would equal the global model's in any copy.
        self._ignored.update((id(layer), layer) for layer in module.modules() if layer is not module)
        verdicts = [self._has_expected_values(list(parameters.values()), names) for names in originals]
        if any(verdicts):
            self._has_run_own = True
        elif None not in verdicts and self._other is None and self._stands_for_model(module, originals):
            self._other = module

    def _find_originals(self, module: nn.Module, parameters: Mapping[str, Tensor]) -> list[list[str]]:
        """Return the names of the parameters of each part of the model that a module is, or may be a copy of."""
        if id(module) in self._own_paths:
            originals = [[self._own_paths[id(module)] + name for name in parameters]]
        else:
            originals = self._names_by_layout.get(_layout(parameters), [])
        return [names for names in originals if not self._expected.keys().isdisjoint(names)]

    def _has_expected_values(self, parameters: list[Tensor], names: list[str]) -> bool | None:
        """Return None if that can't be told."""
        trained = {name: each for name, each in zip(names, parameters, strict=True) if name in self._expected}
        samples = take_samples(list(trained.values()), self._count)
        if samples is None:
            return None

        values = np.concatenate(samples)
        expected = np.concatenate([self._expected[name] for name in trained])
        if values.shape != expected.shape:
            return None
        differing_share = 1 - match_rounded(values, expected).mean()
        return bool(differing_share < _MIN_DIFFERING_SHARE) or _is_derived(values, expected)

    def _stands_for_model(self, module: nn.Module, originals: list[list[str]]) -> bool:
        """Return false for what may be a teacher or a perceptual loss, beside a model whose calls can't be seen."""
        if id(module) in self._own_paths:
            return True
        if any(module is layer for each in self._keep if isinstance(each, nn.Module) for layer in each.modules()):
            return True
        return not has_compiled() and any(self._expected.keys() <= set(names) for names in originals)

    @cached_property
    def _own_paths(self) -> dict[int, str]:
        """The prefix of each of the model's modules, by its ID."""
        return {id(module): _prefix(path) for path, module in self._root.named_modules()}

    @cached_property
    def _names_by_layout(self) -> dict[_Layout, list[list[str]]]:
        names = defaultdict(list)
        for path, module in self._root.named_modules():
            parameters = name_parameters(module)
            names[_layout(parameters)].append([_prefix(path) + name for name in parameters])
        return names


@contextlib.contextmanager
def spoiled_weights(module: ScriptModule) -> Iterator[None]:
    """Give the model weights whose metrics are worse than any real ones, so that no script saves them as its best."""
    weights = [each.detach() for each in find_trained_weights(module).values()]
    originals = [each.to("cpu", copy=True) for each in weights]
    try:
        for each in weights:
            each.mul_(_SPOILING_FACTOR)
        yield
    finally:
        for each, original in zip(weights, originals, strict=True):
            each.copy_(original)


def independent_metrics_error(names: list[str]) -> OperatorError:
    return OperatorError(
        f"evaluate returns the same {format_names(names)} whatever the model's weights are, so it measures "
        "something else, such as this site's moving average or the result of the loop's body",
        kind=OTHER_MODEL_EVALUATED,
        remedy=f"compute the metrics within evaluate, from the model that federate gets. {_AVERAGE_REMEDY}",
    )


def _is_derived(values: Sample, expected: Sample) -> bool:
    """Return whether the values are the expected ones after quantization, binarization or pruning.

    These keep each weight's sign. Between two points of a training, about half of the large changes reverse it.
    """
    is_large = (np.abs(values - expected) >= np.abs(expected)) & (expected != 0)
    has_reversed_sign = (values * expected < 0).any()
    return bool(values.any() and is_large.sum() >= _MIN_LARGE_CHANGES and not has_reversed_sign)


def _prefix(path: str) -> str:
    return f"{path}.".replace("_orig_mod.", "") if path else ""


def _layout(parameters: Mapping[str, Tensor]) -> _Layout:
    """Return the names without the prefix that a wrapper adds, and the shapes."""
    common = os.path.commonprefix(list(parameters))  # noqa: RUF071 - these are no paths
    start = common.rfind(".") + 1
    return tuple((name[start:], _shape(each)) for name, each in parameters.items())


def _shape(parameter: Tensor) -> tuple[int, ...]:
    return () if nn.parameter.is_lazy(parameter) else tuple(parameter.shape)
