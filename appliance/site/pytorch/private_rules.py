"""What a private script may not use, because one sample could then affect more than its own clipped gradient.

Each check raises OperatorError. They find honest mistakes; the review lists the rules that they can't verify.
"""

import contextlib
import functools
import gc
import inspect
import re
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.modules.loss import _Loss
from torch.optim import LBFGS, Optimizer, SparseAdam
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset

from appliance.common.errors import OperatorError
from appliance.common.private_process import stepped_optimizers
from appliance.dp_sgd.batch_norm import require_frozen_batch_norm
from appliance.site.pytorch.gradient_trace import TraceHook

_CLASS_WEIGHTS = ("weight", "pos_weight")
_WEIGHTED_LOSS = re.compile(r"cross_entropy|nll_loss|margin_loss|(CrossEntropy|NLL|BCE|BCEWithLogits|Margin)Loss")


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
        _check_class_weights(module)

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

    if isinstance(loss_fn, functools.partial):
        for name in _CLASS_WEIGHTS:
            if loss_fn.keywords.get(name) is not None:
                raise _refuse_class_weights(f"{name}= in loss_fn")

    for value in _find_values(loss_fn):
        if name := _find_weight_keyword(value):
            raise _refuse_class_weights(f"{name}= in loss_fn")
        if isinstance(value, nn.Parameter):
            _check_inside([value], model, "loss_fn")
        elif isinstance(value, nn.Module):
            _check_inside(value.parameters(), model, "loss_fn")
            for module in value.modules():
                _check_class_weights(module)


def find_modules(function: object) -> list[nn.Module]:
    """Return the modules whose state a function may change, as far as it names them, such as a loss in a lambda."""
    return [value for value in _find_values(function) if isinstance(value, nn.Module)]


def check_dataset(dataset: Any) -> None:
    name = type(dataset).__name__
    is_indexed = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if isinstance(dataset, DataLoader | IterableDataset) or not is_indexed:
        raise refuse(f"a {name}", "it must draw each sample by its index", "pass a dataset with a length and indices")

    if isinstance(dataset, Subset | ConcatDataset):
        rows = _resolve_rows(dataset)
        if len(set(rows)) < len(rows):
            raise refuse(f"a {name} that repeats samples", "such a sample would count twice", "remove the oversampling")


def has_subset(dataset: Any) -> bool:
    if isinstance(dataset, ConcatDataset):
        return any(has_subset(part) for part in dataset.datasets)
    return isinstance(dataset, Subset)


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


def _check_class_weights(module: nn.Module) -> None:
    if not isinstance(module, _Loss) and not _find_weight_keyword(inspect.getattr_static(module, "forward")):
        return
    for name in _CLASS_WEIGHTS:
        value = getattr(module, name, None)
        if value is not None and not isinstance(value, nn.Parameter):
            raise _refuse_class_weights(f"{name}= in {type(module).__name__}")


def _find_weight_keyword(function: object) -> str:
    """Return the keyword for class weights in a function that calls one of PyTorch's losses; empty if there is none."""
    if not inspect.isfunction(function):
        return ""
    if function.__globals__.get("__name__", "").startswith("torch."):  # it passes on its own default, None
        return ""

    code = function.__code__
    if not any(_WEIGHTED_LOSS.search(name) for name in code.co_names):
        return ""

    for constant in code.co_consts:
        for name in _CLASS_WEIGHTS:
            if isinstance(constant, tuple) and name in constant:  # the keywords of a call
                return name
    return ""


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


def _resolve_rows(dataset: Any) -> list[tuple[int, int]]:
    """Return for each sample the ID of the underlying dataset, and the sample's index there."""
    if isinstance(dataset, Subset):
        rows = _resolve_rows(dataset.dataset)
        return [rows[int(index)] for index in dataset.indices]
    if isinstance(dataset, ConcatDataset):
        return [row for part in dataset.datasets for row in _resolve_rows(part)]
    return [(id(dataset), index) for index in range(len(dataset))]


def _refuse_hook(what: str) -> OperatorError:
    return refuse(what, "it sees gradients without noise", "remove it")


def _refuse_class_weights(what: str) -> OperatorError:
    return refuse(what, "class weights let one sample change the gradients of all others", "remove them")


def _refuse_plateau() -> OperatorError:
    return refuse("ReduceLROnPlateau", "it lets metrics without noise steer the training", "use a fixed schedule")
