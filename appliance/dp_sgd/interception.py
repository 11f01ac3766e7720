"""Intercepts a model's calls of PyTorch: to survey them for one sample, and to give each slot its own parameters."""

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from appliance.dp_sgd.dropout import WITH_DROPOUT

_LAYERS = (functional.linear, functional.conv1d, functional.conv2d, functional.conv3d)
_READ_GRAD_FN = Tensor.grad_fn.__get__  # type: ignore[union-attr]  # on the class, it is a descriptor

RankOne = Mapping[int, int | None]
"""The weights whose only use is in a linear layer that gets one vector, so that their gradient is an outer product.

Each one's index maps to that of the layer's bias, if the bias is trainable and has no other use either.
"""


class _Recorder(TorchFunctionMode, ABC):
    """Records a forward pass's path.

    Attributes:
        path: the names of its calls, with None for an error, a gradient hook and a custom autograd function.
    """

    def __init__(self) -> None:
        super().__init__()
        self.path: list[str | None] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.register_hook or func == _READ_GRAD_FN:
            self.path.append(None)  # vmap would skip a hook
        elif func.__name__ == "custom_function_call":
            self.path.append(None)  # its own rule for vmap may mix the slots
        elif func.__name__ != "__get__":
            self.path.append(func.__name__)
        try:
            return self._call(func, args, kwargs or {})
        except Exception:
            self.path.append(None)
            raise

    @abstractmethod
    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Run one intercepted call, and return its result."""


class Survey(_Recorder):
    """Observes the forward pass of one sample, in which dropout keeps every element.

    Attributes:
        calls, elements, products: the numbers of calls, of their results' elements, and of the layers' multiplications.
        draws: how many random numbers dropout takes.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__()
        self._parameters = parameters
        self._uses = Counter[int]()
        self._vector_layers: dict[int, int] = {}
        self.calls = 0
        self.elements = 0
        self.products = 0
        self.draws = 0

    def find_rank_one(self) -> RankOne:
        used_once = {id(each): index for index, each in enumerate(self._parameters) if self._uses[id(each)] == 1}
        layers = self._vector_layers.items()
        return {used_once[weight]: used_once.get(bias) for weight, bias in layers if weight in used_once}

    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if func in WITH_DROPOUT:
            result = WITH_DROPOUT[func](self._uniform, *args, **kwargs)
        else:
            result = func(*args, **kwargs)
        if not isinstance(result, Tensor):  # such as a shape
            return result

        self.calls += 1
        self._uses.update(id(argument) for argument in args if isinstance(argument, nn.Parameter))
        if not result._is_view():
            self.elements += result.numel()

        if func is torch.addmm:
            self.products += result.numel() * len(args[-1])
        elif func in _LAYERS and not kwargs:
            weight = args[1]
            self.products += result.numel() * math.prod(weight.shape[1:])
            if weight.ndim == 2 and result.numel() == len(weight):
                bias = args[2] if len(args) > 2 else None
                is_vector = bias is not None and bias.shape == weight.shape[:1]
                self._vector_layers[id(weight)] = id(bias if is_vector else None)
        return result

    def _uniform(self, shape: Sequence[int]) -> Tensor:
        self.draws += math.prod(shape)
        return torch.ones(shape)


class Substitution(_Recorder):
    """Runs a forward pass in which each slot has its own leaf for each trainable parameter.

    The leaf of a weight in ``rank_one`` is zeros that are added to its layer's outputs, and serves its bias too. Any
    other leaf has the parameter's values, and replaces it.

    Attributes:
        inputs: the inputs of each layer in ``rank_one``, by the index of its weight.
    """

    def __init__(
        self, parameters: Sequence[Tensor], rank_one: RankOne, leaves: Mapping[int, Tensor], numbers: Tensor
    ) -> None:
        """``numbers`` are the random numbers for all dropout."""
        super().__init__()
        self._rank_one = rank_one
        self._leaves = leaves
        self._numbers = numbers
        self._drawn = 0
        self._unused_weights = {id(parameters[index]): index for index in rank_one}
        self._substitutes = {id(parameters[index]): leaf for index, leaf in leaves.items() if index not in rank_one}
        self.inputs: dict[int, Tensor] = {}

    def _call(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        args = [self._substitute(argument) for argument in args]
        kwargs = {name: self._substitute(value) for name, value in kwargs.items()}
        if func is functional.linear and not kwargs and id(args[1]) in self._unused_weights:
            return self._run_linear(*args)
        if func in WITH_DROPOUT:
            return WITH_DROPOUT[func](self._uniform, *args, **kwargs)
        return func(*args, **kwargs)

    def _substitute(self, value: Any) -> Any:
        if type(value) in (tuple, list):
            return type(value)(map(self._substitute, value))
        return self._substitutes.get(id(value), value)

    def _run_linear(self, inputs: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        index = self._unused_weights.pop(id(weight))
        self.inputs[index] = inputs.detach().clone()  # the model may still write to them
        if bias is not None and self._rank_one[index] is not None:
            bias = bias.detach()
        outputs = functional.linear(inputs, weight.detach(), bias)
        return outputs + self._leaves[index].to(outputs.dtype)

    def _uniform(self, shape: Sequence[int]) -> Tensor:
        start = self._drawn
        self._drawn += math.prod(shape)
        return self._numbers[start : self._drawn].view(shape)
