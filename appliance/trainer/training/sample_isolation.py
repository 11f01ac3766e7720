"""Keeps one sample from affecting the results of others, as differential privacy requires."""

import contextlib
from collections.abc import Callable, Iterator, Sequence

from torch import Tensor, nn

from appliance.dp_sgd.slots import OUT_OF_MEMORY
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.trainer.datasets.sample_datasets import Batch, Rows, Samples
from appliance.trainer.task import Task

# By name, so that a trainer imports only its own task.
_MLP_TASKS = {
    "appliance.trainer.image_tasks.AnnTask",
    "appliance.trainer.tabular.task.TabularTask",
    "appliance.trainer.tabular.task.RegressionTask",
}


def is_builtin_mlp(task: Task) -> bool:
    """Return whether the task is an unmodified built-in MLP. A subclass is not.

    Such a network keeps no state and mixes no samples. Each parameter is trainable, and belongs to an ``nn.Linear``
    with a bias that is called once, on [samples, features].
    """
    class_path = f"{type(task).__module__}.{type(task).__qualname__}"
    if class_path not in _MLP_TASKS:
        return False
    if any(callable(value) for value in vars(task).values()):  # such an attribute may replace a method
        return False
    return type(task.training) is Samples and type(task.held_out) is Samples


def find_row_losses(task: Task) -> Callable[[Tensor, Tensor], Tensor] | None:
    """Return the function that gives all of a batch's per-sample losses at once; None unless a built-in MLP has one."""
    if not is_builtin_mlp(task):
        return None
    return getattr(task, "row_losses", None)


def read_batches(dataset: Rows, places: Sequence[Tensor], seed: int) -> Iterator[Batch | None]:
    """Like ``Rows.batches``, but yield None for a batch that can't be read."""
    done = 0
    with contextlib.suppress(Exception):  # a plug-in may raise anything
        for batch in dataset.batches(places, seed):
            yield batch
            done += 1

    # An exception has ended that iterator, so read each remaining batch on its own.
    for index in range(done, len(places)):
        try:
            batches = dataset.batches([places[index]], seed + index)
            yield next(iter(batches))
        except OUT_OF_MEMORY:
            raise
        except Exception:
            yield None


def snapshot_network(task: Task, network: nn.Module) -> ModuleSnapshot:
    """Return a snapshot of a network and of its task's modules."""
    task_modules = [value for value in vars(task).values() if isinstance(value, nn.Module)]
    return ModuleSnapshot(network, *task_modules)
