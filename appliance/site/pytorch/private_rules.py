"""What a private script may not use, because one unit could then affect more than its own clipped gradient.

Each check raises OperatorError. They find honest mistakes; the review lists the rules that they can't verify.
"""

import contextlib
import functools
import gc
import inspect
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import LBFGS, Optimizer, SparseAdam
from torch.optim.lr_scheduler import ReduceLROnPlateau

from appliance.common.errors import OperatorError
from appliance.dp_sgd.batch_norm import require_frozen_batch_norm
from appliance.dp_sgd.clipping import require_one_device
from appliance.site.pytorch.gradient_trace import TraceHook
from appliance.system.private_process import stepped_optimizers


def refuse(what: str, reason: str, remedy: str) -> OperatorError:
    """Return the error for something that a script uses."""
    return OperatorError(f"private training can't use {what}, because {reason}; {remedy}")


def check_single_process() -> None:
    distributed = torch.distributed
    if distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1:
        raise refuse("several ranks", "each would draw its own batches and noise", "run one process at each site")


def check_model(model: nn.Module) -> None:
    for path, module in model.named_modules():
        if module._backward_hooks or module._backward_pre_hooks:
            raise _refuse_hook(f"the backward hook of {path or 'the model'}")

    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        if nn.parameter.is_lazy(tensor):
            raise refuse(
                f"the uninitialized lazy tensor {name}",
                "the first sample would initialize it",
                "call the model once on zeros, and never on real rows, before the loop",
            )
        hooks = (tensor._backward_hooks or {}).values()
        has_script_hook = not all(isinstance(hook, TraceHook) for hook in hooks)
        if has_script_hook or tensor._post_accumulate_grad_hooks:
            raise _refuse_hook(f"the gradient hook of {name}")
    require_frozen_batch_norm(model)
    require_one_device(model)


def check_optimizer(optimizer: Optimizer, model: nn.Module) -> None:
    name = type(optimizer).__name__
    is_plain = isinstance(optimizer, Optimizer) and "_optimizer_step_pre_hooks" in vars(optimizer)
    if not is_plain:  # Accelerate's wrapper is a subclass that has no hooks
        raise refuse(f"{name} as its optimizer", "its steps can't be observed", "pass a plain torch.optim.Optimizer")

    closure = inspect.signature(type(optimizer).step).parameters.get("closure")
    requires_closure = closure is not None and closure.default is inspect.Parameter.empty
    if isinstance(optimizer, LBFGS) or requires_closure or hasattr(optimizer, "first_step"):
        raise refuse(name, "it computes a batch's gradient several times", "use an optimizer such as SGD or Adam")
    if isinstance(optimizer, SparseAdam):
        raise refuse(name, "the noise makes every gradient dense", "use Adam")

    for group in optimizer.param_groups:
        _check_inside(group["params"], model, "the optimizer")


def check_loss(loss_fn: object, model: nn.Module) -> None:
    if not callable(loss_fn):
        raise OperatorError(f"loss_fn is a {type(loss_fn).__name__}: give a function of the outputs and the target")

    for value in _find_values(loss_fn):
        if isinstance(value, nn.Parameter):
            _check_inside([value], model, "loss_fn")
        elif isinstance(value, nn.Module):
            _check_inside(value.parameters(), model, "loss_fn")


def find_modules(function: object) -> list[nn.Module]:
    """Return the modules whose state a function may change, as far as it names them, such as a loss in a lambda."""
    return [value for value in _find_values(function) if isinstance(value, nn.Module)]


def has_cancelling_weights(loss_fn: object) -> bool:
    """Return whether a loss divides by the sum of its batch's class weights, which cancels them for one sample."""
    for module in find_modules(loss_fn):
        is_weighted = isinstance(module, nn.CrossEntropyLoss | nn.NLLLoss) and module.weight is not None
        if is_weighted and module.reduction == "mean":
            return True
    return False


def check_kept(keep: Sequence[Any]) -> None:
    for each in keep:
        for value in each.values() if isinstance(each, dict) else [each]:
            if isinstance(value, ReduceLROnPlateau):
                raise _refuse_plateau()
            if isinstance(value, torch.Generator):
                raise refuse("a torch.Generator in keep", "its state would reveal the batches", "use the global one")
            if any(base.__name__ == "GradScaler" for base in type(value).__mro__):
                raise refuse("a GradScaler", "its scale follows gradients without noise", "remove it")


def check_untrained(model: nn.Module) -> None:
    """Verify that nothing has trained the model, and that no schedule follows its metrics."""
    parameters = {id(parameter) for parameter in model.parameters()}

    def trains_model(optimizer: Any) -> bool:
        groups = getattr(optimizer, "param_groups", ())
        return any(id(parameter) in parameters for group in groups for parameter in group["params"])

    has_trained = any(parameter.grad is not None for parameter in model.parameters())
    for each in gc.get_objects():  # neither object need be in ``keep``
        kind = type(each)  # ``isinstance`` would run the code of proxies
        if issubclass(kind, ReduceLROnPlateau) and trains_model(getattr(each, "optimizer", None)):
            raise _refuse_plateau()
        if issubclass(kind, Optimizer) and trains_model(each) and _has_stepped(each):
            has_trained = True

    if has_trained or stepped_optimizers:
        raise refuse(
            "a model or an optimizer that has trained before the loop",
            "it holds gradients without noise",
            "remove the warm-up, the search for a learning rate, or the script's own checkpoint",
        )


def _has_stepped(optimizer: Optimizer) -> bool:
    """Adagrad has a state before its first step."""
    return any(state and state.get("step") != 0 for state in optimizer.state.values())


def _check_inside(parameters: Iterable[torch.Tensor], model: nn.Module, owner: str) -> None:
    inside = {id(parameter) for parameter in model.parameters()}
    for parameter in parameters:
        if parameter.requires_grad and id(parameter) not in inside:
            raise refuse(
                f"a parameter of the shape {list(parameter.shape)} in {owner} that is outside the model",
                "only the model's gradients are clipped",
                "make it part of the model, or freeze it",
            )


def _find_values(function: object) -> list[object]:
    """Return a callable object, and the objects that it names, also through the functions that it names."""
    found = {id(function): function}
    pending = [function]
    while pending:
        for value in _find_named_values(pending.pop()):
            is_function = inspect.isroutine(value) or isinstance(value, functools.partial)
            if is_function and id(value) not in found:
                pending.append(value)
            found[id(value)] = value
    return list(found.values())


def _find_named_values(function: object) -> list[object]:
    """Return the objects that a function names directly."""
    if isinstance(function, functools.partial):
        return [function.func, *function.args, *function.keywords.values()]
    if inspect.ismethod(function):
        return [function.__self__]
    if not inspect.isfunction(function):
        return []

    values = [function.__globals__.get(name) for name in function.__code__.co_names]
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value yet, such as the loop's epoch
            values.append(cell.cell_contents)
    if wrapped := getattr(function, "__wrapped__", None):  # by a decorator such as ``torch.no_grad``
        values.append(wrapped)
    return values


def _refuse_hook(what: str) -> OperatorError:
    return refuse(what, "it sees gradients without noise", "remove it")


def _refuse_plateau() -> OperatorError:
    return refuse("ReduceLROnPlateau", "it lets metrics without noise steer the training", "use a fixed schedule")
