"""Follows a round's gradients, to tell those that accumulate for a later step from those that are thrown away."""

import contextlib
import functools
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor


class TraceHook(functools.partial[None]):
    """The hook of a ``GradientTrace``, which ``train_private`` can tell from a script's. A private study has none."""


class GradientTrace:
    """Examines the gradient of one parameter only, because each look at a value waits for the GPU.

    Attributes:
        is_incomplete: whether a gradient could not be examined.
    """

    def __init__(self, parameters: Sequence[Tensor], unapplied: Iterable[Tensor]) -> None:
        """``unapplied`` has the parameters with a gradient from an earlier round, which no step has used yet."""
        self.parameters = parameters
        self.is_incomplete = False
        self._unapplied_ids = {id(parameter) for parameter in unapplied if has_values(parameter.grad)}
        self._reached_ids: set[int] = set()
        self._followed: Tensor | None = None
        self._has_discarded = False
        self._has_finite_gradient = False
        self._is_stopped = False

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        # A backward pass in a compiled function would compile the hook too.
        uncompiled = torch.compiler.disable(self._on_gradient)  # type: ignore[no-untyped-call]
        with contextlib.ExitStack() as hooks:
            for parameter in self.parameters:
                if parameter.requires_grad:
                    on_gradient = TraceHook(uncompiled, parameter)
                    hooks.enter_context(parameter.register_hook(on_gradient))  # type: ignore[no-untyped-call]
            yield

    def stop(self) -> None:
        """Ignore all further gradients."""
        self._is_stopped = True

    @property
    def has_gradient(self) -> bool:
        """Whether a backward pass has reached any parameter."""
        return bool(self._reached_ids)

    @property
    def is_never_finite(self) -> bool:
        """Whether each backward pass gave NaN or infinity."""
        return self._followed is not None and not self._has_finite_gradient

    def has_reached(self, parameter: Tensor) -> bool:
        return id(parameter) in self._reached_ids

    def is_accumulating(self) -> bool:
        """Return whether there were backward passes, and a later step can still use all of them."""
        if not self.has_gradient or self._has_discarded:
            return False
        return self._followed is None or has_values(self._followed.grad)

    def _on_gradient(self, parameter: Tensor, gradient: Tensor | None) -> None:
        """Autograd calls this before it adds ``gradient`` to the parameter's own."""
        if self._is_stopped or gradient is None:
            return
        self._reached_ids.add(id(parameter))

        is_decided = self._has_discarded and self._has_finite_gradient
        follows_another = self._followed is not None and self._followed is not parameter
        if is_decided or follows_another or self.is_incomplete:
            return
        if gradient.is_cuda and torch.cuda.is_current_stream_capturing():  # reading a value would break the CUDA graph
            self.is_incomplete = True
            return

        try:
            self._examine(parameter, gradient)
        except RuntimeError:  # as under ``vmap``, or for a tensor subclass
            self.is_incomplete = True

    def _examine(self, parameter: Tensor, gradient: Tensor) -> None:
        if id(parameter) in self._unapplied_ids and not has_values(parameter.grad):
            self._has_discarded = True
        if not has_values(gradient):
            return

        self._followed = parameter
        self._unapplied_ids.add(id(parameter))
        if _stored_values(gradient).isfinite().all():
            self._has_finite_gradient = True


def has_values(gradient: Tensor | None) -> bool:
    """Return whether a gradient exists, and is not all zeros."""
    return gradient is not None and bool(_stored_values(gradient).any())


def _stored_values(gradient: Tensor) -> Tensor:
    return gradient.detach()._values() if gradient.is_sparse else gradient.detach()
