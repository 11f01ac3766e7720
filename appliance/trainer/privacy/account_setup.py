"""Opens a study's privacy account, if the study and its task can have one."""

from pathlib import Path

from torch import nn

from appliance.common.errors import OperatorError
from appliance.common.ids import DataName
from appliance.common.study import Study, problem_of
from appliance.trainer.privacy.ledger import Account, Ledger
from appliance.trainer.task import Task


def open_account(folder: Path, data: DataName, limit: float | None, study: Study, task: Task) -> Account | None:
    """Return a study's account in the ledger of a data set; None if the study has no budget.

    Args:
        folder: with the ledgers.
        limit: the most epsilon that all studies together may spend; None: no limit.

    Raises:
        OperatorError: the study or its task can't have a budget. StateError: the ledger can't be used.
    """
    if study.privacy.epsilon is None:
        return None
    if problem := problem_of(study):  # a hostile member may have started it
        raise OperatorError(problem)
    if study.task.options.get("class_weights"):
        raise OperatorError(
            "task.options.class_weights can't be used with privacy.epsilon, since no row may count for more than "
            "another; remove one of the two"
        )
    if task.name == "tabular" and not task.classes and not study.task.options.get("range"):
        raise OperatorError(
            "task.options.range: is missing; with privacy.epsilon the study must say between which ends amounts lie, "
            "such as range = [0, 100000]; choose them without a look at the rows"
        )
    if task.has_own_loop:
        raise OperatorError(
            f"the task {task.name} has a training loop of its own (fit), which adds no noise; remove privacy.epsilon"
        )
    return Account(Ledger(folder, data, limit), study, len(task.training), len(task.held_out))


def require_apart(task: Task, network: nn.Module) -> None:
    """Raise OperatorError if a network mixes the rows of a batch."""
    for name, part in network.named_modules():
        if isinstance(part, nn.modules.batchnorm._BatchNorm):
            raise OperatorError(
                f"the network of the task {task.name} has BatchNorm ({name}), which mixes rows; with privacy.epsilon "
                "use GroupNorm or LayerNorm"
            )
