"""Verifies that a script's ``evaluate`` measures the weights that the model has when it is called."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.site.pytorch.module_calls import listening_to_calls
from appliance.site.pytorch.notices import format_names
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.pytorch.weight_history import WeightHistory
from appliance.site.pytorch.weight_samples import (
    find_trained_weights,
    match_rounded,
    name_parameters,
    take_samples,
)
from appliance.system.steps import has_compiled

OTHER_MODEL_EVALUATED = "other-model-evaluated"
"""The kind of the error for metrics that don't describe the global model."""

_AVERAGE_REMEDY = (
    "To validate and export a moving average, pass it inside the model, as in nn.ModuleDict({'network': network, "
    "'average': average})"
)
_SPOILING_FACTOR = 10.0
"""Random signs alone may give a lower loss than a global model has at a site whose data differs."""

_Layout = tuple[tuple[str, tuple[int, ...]], ...]
"""The names and shapes of a module's parameters."""


class _Verdict(Enum):
    EQUAL = auto()
    FROM_SITE = auto()
    """The weights come from this site's earlier models, as those of a moving average do."""
    UNKNOWN = auto()
    """They may derive from the model's, as by quantization."""
    UNREADABLE = auto()


class EvaluatedWeights:
    """The weights with which modules run in one evaluation.

    Only the model, its layers and their copies count. An evaluation that shows none of them is not judged.

    Args:
        is_thorough: whether to look at each call, and not only until the model's own weights have run.
    """

    def __init__(self, module: ScriptModule, keep: Sequence[Any], history: WeightHistory, *, is_thorough: bool) -> None:
        self._module = module
        self._root = module.root
        self._history = history
        self._is_thorough = is_thorough
        self._expected = history.sample_model()
        self._kept_ids = {id(each) for each in _find_modules(keep)} - self._own_paths.keys()

        self._own_names: set[str] = set()
        """The weights that have run with the model's values."""
        self._others: dict[int, tuple[nn.Module, set[str]]] = {}
        """By its ID, each module that has run with the site's own values, and the weights that it stands for."""
        self._has_unreadable_call = False
        self._ignored: dict[int, nn.Module] = {}
        """The modules are held, so that no new one gets the ID of an old one."""

    @property
    def has_run_others(self) -> bool:
        return bool(self._others)

    @property
    def is_certain(self) -> bool:
        """Whether the model's own weights have run, and no others."""
        return bool(self._own_names) and not self._others

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        with listening_to_calls(self._on_call):
            yield
        self._ignored.clear()
        self._history.remember_evaluated(self._expected)

    def verify(self) -> None:
        """Raise OperatorError if a part of the model has run only with the site's own weights."""
        replaced = [module for module, names in self._others.values() if names.isdisjoint(self._own_names)]
        if not replaced or self._has_unreadable_call:
            return

        if id(replaced[0]) in self._own_paths:
            raise OperatorError(
                "evaluate replaced the global weights before it ran the model, as a moving average or an optimizer's "
                "eval() does, so its metrics describe another model",
                kind=OTHER_MODEL_EVALUATED,
                remedy=f"evaluate the model as it is. Call an optimizer's eval() at the end of the loop's body. "
                f"{_AVERAGE_REMEDY}",
            )
        raise OperatorError(
            f"evaluate ran a copy of the model ({type(replaced[0]).__name__}) with other weights, such as this site's "
            "moving average, so its metrics don't describe the global model",
            kind=OTHER_MODEL_EVALUATED,
            remedy=f"evaluate the model that federate gets, or load its weights into the copy. {_AVERAGE_REMEDY}",
        )

    def _on_call(self, module: nn.Module) -> None:
        is_decided = bool(self._own_names) and not self._is_thorough and not self._kept_ids
        if is_decided or self._expected is None or id(module) in self._ignored:
            return

        parameters = name_parameters(module)
        originals = self._find_originals(module, parameters)
        if not originals:
            self._ignored[id(module)] = module
            return

        # A layer that training does not move would equal the global model's in any copy.
        self._ignored.update((id(layer), layer) for layer in module.modules() if layer is not module)
        verdicts = [self._judge(module, dict(zip(names, parameters.values(), strict=True))) for names in originals]
        self._has_unreadable_call |= _Verdict.UNREADABLE in verdicts
        for names, verdict in zip(originals, verdicts, strict=True):
            if verdict is _Verdict.EQUAL:
                self._own_names.update(names)

        if _Verdict.EQUAL in verdicts and not self._is_thorough:
            self._ignored[id(module)] = module
        if _Verdict.EQUAL not in verdicts and _Verdict.FROM_SITE in verdicts:
            self._others[id(module)] = module, {name for names in originals for name in names}

    def _find_originals(self, module: nn.Module, parameters: Mapping[str, Tensor]) -> list[list[str]]:
        """Return the names of the parameters of each part of the model that a module is, or may be a copy of."""
        if id(module) in self._own_paths:
            originals = [[self._own_paths[id(module)] + name for name in parameters]]
        else:
            originals = self._names_by_layout.get(_layout(parameters), [])
        return [names for names in originals if not self._history.positions.keys().isdisjoint(names)]

    def _judge(self, module: nn.Module, parameters: Mapping[str, Tensor]) -> _Verdict:
        """``parameters`` has a module's parameters by the names of the model's."""
        names = [name for name in parameters if name in self._history.positions]
        positions = np.concatenate([self._history.positions[name] for name in names])
        values = self._history.sample([parameters[name] for name in names])
        if self._expected is None or values is None or len(values) != len(positions):
            return _Verdict.UNREADABLE

        expected = self._expected[positions]
        differs = ~match_rounded(values, expected)
        if not differs.any() or self._has_shared_values(parameters, names):
            return _Verdict.EQUAL

        is_kept = id(module) in self._kept_ids
        if is_kept and self._history.positions.keys() <= parameters.keys():
            return _Verdict.FROM_SITE
        is_outside = not is_kept and id(module) not in self._own_paths
        if is_outside and has_compiled() and self._history.is_as_built(values, positions.tolist()):
            return _Verdict.UNKNOWN  # it may be a reference model, beside a model whose calls can't be seen

        is_explained = self._history.explains(values[differs], expected[differs], positions[differs].tolist())
        return _Verdict.FROM_SITE if is_explained else _Verdict.UNKNOWN

    def _has_shared_values(self, parameters: Mapping[str, Tensor], names: list[str]) -> bool:
        """Return whether the largest parameter has a shared buffer's values, as from an average within the model."""
        largest = max((parameters[name] for name in names), key=Tensor.numel)
        buffers = [each for each in self._shared_buffers if each.shape == largest.shape]
        samples = take_samples([largest, *buffers], self._history.count) if buffers else None
        if samples is None:
            return False
        return any(match_rounded(samples[0], each).all() for each in samples[1:])

    @cached_property
    def _shared_buffers(self) -> list[Tensor]:
        tensors = self._module.tensors()
        return [tensors[name] for name in self._module.statistics if name in tensors]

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
    own = [each for each in module.local_tensors().values() if each.is_floating_point() and each.dim() > 1]
    trained = [each.detach() for each in find_trained_weights(module).values()]
    weights = [*trained, *own]  # a script may declare with ``local`` that it validates its own layers
    originals = [each.to("cpu", copy=True) for each in weights]
    generator = torch.Generator().manual_seed(0)
    try:
        for each in weights:
            signs = torch.randint(2, each.shape, generator=generator, dtype=torch.int8) * 2 - 1
            each.mul_(signs.to(each.device)).mul_(_SPOILING_FACTOR)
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


def _find_modules(keep: Sequence[Any]) -> Iterator[nn.Module]:
    """Yield the modules of the kept objects, including those that a plain object has as attributes."""
    for kept in keep:
        attributes = () if isinstance(kept, nn.Module) else getattr(kept, "__dict__", {}).values()
        for each in (kept, *attributes):
            if isinstance(each, nn.Module):
                yield from each.modules()


def _prefix(path: str) -> str:
    return f"{path}.".replace("_orig_mod.", "") if path else ""


def _layout(parameters: Mapping[str, Tensor]) -> _Layout:
    """Return the names without the prefix that a wrapper adds, and the shapes."""
    common = os.path.commonprefix(list(parameters))  # noqa: RUF071 - these are no paths
    start = common.rfind(".") + 1
    return tuple((name[start:], _shape(each)) for name, each in parameters.items())


def _shape(parameter: Tensor) -> tuple[int, ...]:
    return () if nn.parameter.is_lazy(parameter) else tuple(parameter.shape)
