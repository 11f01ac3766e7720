"""Observes whether a round's epochs or steps have trained the model. What can't be decided counts as training."""

import contextlib
import functools
import gc
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from appliance.common.errors import NoStepError
from appliance.site.pytorch.gradient_scalers import GradientScalers
from appliance.site.pytorch.gradient_trace import GradientTrace, has_values
from appliance.site.pytorch.kept_state import KeptStateStore
from appliance.site.pytorch.optimizer_state import PendingGradients, parameters_of
from appliance.site.pytorch.tensor_checksums import Checksum, compute_checksum, plain_tensors
from appliance.site.step_listeners import listening_to_steps

_skipped = functools.partial(
    NoStepError,
    "training took no step: the gradients were NaN or infinite, so each step was skipped",
    remedy="look for NaN and infinity in the training data and the loss. If there are none, lower the gradient "
    "scaler's init_scale, or use bfloat16",
)
_other_parameters = functools.partial(
    NoStepError,
    "training took no step on the model: the optimizer that stepped holds other parameters",
    remedy="create the optimizer from the parameters of the model that federate gets, after any change of its layers",
)
_no_gradient = functools.partial(
    NoStepError,
    "training took no step: the optimizer's parameters had no gradient",
    remedy="call loss.backward() before optimizer.step(), and give the optimizer the parameters that the loss needs",
)
_no_batch = functools.partial(
    NoStepError,
    "training took no step: the loop's body computed no gradient of the model",
    remedy="check that it gets a batch and calls loss.backward(). With drop_last=True, a training set that is smaller "
    "than one batch yields none, so remove drop_last or lower the batch size",
)
_discarded = functools.partial(
    NoStepError,
    "training took no step: the gradients were cleared without optimizer.step()",
    remedy="call it after loss.backward(). If the loop accumulates more batches than this site has, also step after "
    "the last one",
)


class StepWatch:
    """Call ``find_failure`` after each block of ``watching``.

    An optimizer's step on a parameter with a gradient counts, even if it changes nothing, as at a learning rate of 0.
    Other evidence is only needed without such a step.
    """

    def __init__(self, model: nn.Module, pending: PendingGradients, scalers: GradientScalers) -> None:
        self._model = model
        self._pending = pending
        self._scalers = scalers
        self._initially_trainable = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
        self._has_stepped = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Observe one attempt at a round."""
        parameters = self._trainable_parameters()
        self._own_ids = set(map(id, parameters))
        self._parameter_sums = _checksums(parameters)
        self._buffer_sums = _checksums(self._model.buffers())
        self._versions = _versions(parameters)
        self._graph_nodes = _count_graph_nodes()
        self._scalers.remember()

        self._has_stepped = False
        self._has_skipped = False
        self._has_step_without_gradient = False
        self._has_outside_step = False
        self._may_have_stepped_copy = False

        self._trace = GradientTrace(parameters, self._pending.unapplied())
        with self._trace.recording(), listening_to_steps(self._on_step):
            yield

    def find_failure(self) -> NoStepError | None:
        """Return why the model was not trained; None if it was, or may have been."""
        parameters = self._trainable_parameters()
        if self._has_stepped or self._trace.is_incomplete or not parameters:
            return None

        has_skipped = self._has_skipped or self._scalers.have_backed_off()
        if has_skipped and not self._has_outside_step and self._has_optimizer():
            return _skipped()  # even if weights have changed, such as those of a teacher network
        if _checksums(parameters) != self._parameter_sums:
            return None

        if self._may_have_stepped_copy and self._trace.has_gradient:
            return None
        if self._has_outside_step:
            return _other_parameters()
        if has_skipped:
            return _skipped()
        if self._has_step_without_gradient:
            return _no_gradient()
        return self._judge_without_optimizer_call(parameters)

    def save_failed_attempt(self, store: KeptStateStore, round_: int) -> None:
        """Store what the next round and a repeat of this one begin with, so that a restart changes neither.

        The next round continues this attempt, unless NaN has spoiled it. A repeat begins as this attempt did, but with
        the lower scales that it needs to succeed.
        """
        if self._scalers.have_collapsed() or not _are_free_of_nan(self._model.buffers()):
            store.remove(round_)
        else:
            store.save(round_)

        if self._scalers.have_backed_off() and not self._scalers.have_collapsed():
            scales = self._scalers.scales_for_repeat()
            previous = max(number for number in store.rounds() if number < round_)
            store.restore(previous)
            self._scalers.set_scales(scales)
            self._pending.load_state_dict({})  # the skipped step has discarded them, and they have the old scale
            store.save(previous)

    def _judge_without_optimizer_call(self, parameters: list[Tensor]) -> NoStepError | None:
        trace = self._trace
        if trace.is_accumulating():
            return None
        if trace.is_never_finite:
            return _skipped()
        if _versions(parameters) != self._versions:  # an update in place was too small to change a value
            return None

        if not trace.has_gradient:
            return None if self._may_have_calibrated() else _no_batch()
        # An update by hand through ``parameter.data`` leaves no trace if it is too small to change a value.
        return _discarded() if self._has_optimizer() else None

    def _may_have_calibrated(self) -> bool:
        """Return whether statistics have changed in forward passes that were not meant for a step."""
        if _checksums(self._model.buffers()) == self._buffer_sums:
            return False
        has_built_graph = _count_graph_nodes() != self._graph_nodes
        return not has_built_graph or not self._has_optimizer()

    def _on_step(self, optimizer: Optimizer) -> None:
        if self._has_stepped:
            return
        if getattr(optimizer, "found_inf", False):  # a scaler calls a fused optimizer, which then skips the step itself
            self._has_skipped = True
            return

        own = [parameter for parameter in parameters_of(optimizer) if id(parameter) in self._own_ids]
        if any(self._trace.has_reached(parameter) or has_values(parameter.grad) for parameter in own):
            self._has_stepped = True
            self._trace.stop()
        elif own:
            self._has_step_without_gradient = True
        else:
            self._has_outside_step = True
            self._may_have_stepped_copy = self._may_have_stepped_copy or self._may_hold_copy(optimizer)

    def _may_hold_copy(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer may have stepped master weights, although that changes nothing in the model."""
        has_zero_rate = any(group.get("lr") == 0 for group in optimizer.param_groups)
        is_rounded = any(parameter.element_size() < torch.float32.itemsize for parameter in self._trace.parameters)
        if not has_zero_rate and not is_rounded:
            return False

        # The weights of a second network have no gradient. Some libraries free those of master weights in the step.
        parameters = list(parameters_of(optimizer))
        has_gradient = any(parameter.grad is not None for parameter in parameters)
        return has_gradient or not all(isinstance(parameter, nn.Parameter) for parameter in parameters)

    def _has_optimizer(self) -> bool:
        """Return whether an optimizer whose steps can be observed holds a parameter. It need not be in ``keep``."""
        for candidate in gc.get_objects():
            kind = type(candidate)  # ``isinstance`` would make a lazy proxy load its object
            if Optimizer not in kind.__mro__ or not getattr(kind.step, "hooked", False):
                continue
            if any(id(parameter) in self._own_ids for parameter in parameters_of(candidate)):
                return True
        return False

    def _trainable_parameters(self) -> list[Tensor]:
        """Return also those that the script has frozen meanwhile, as it may for one part of each step."""
        parameters = self._model.parameters()
        return [each for each in parameters if each.requires_grad or id(each) in self._initially_trainable]


def _are_free_of_nan(buffers: Iterable[Tensor]) -> bool:
    return not any(values.isnan().any() for buffer in buffers for values in plain_tensors(buffer))


def _versions(tensors: Iterable[Tensor]) -> list[int]:
    return [tensor._version for tensor in tensors]


def _count_graph_nodes() -> int:
    """Return a number that grows whenever autograd records an operation in this thread."""
    return int(torch.autograd._get_sequence_nr())  # type: ignore[attr-defined]  # PyTorch does not export it


def _checksums(tensors: Iterable[Tensor]) -> list[Checksum]:
    return [compute_checksum(tensor) for tensor in tensors]
