"""``train_private``, which replaces the loop over batches in a PyTorch script."""

import functools
import logging
from collections.abc import Callable
from numbers import Integral
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from appliance.common.errors import OperatorError
from appliance.dp_sgd.epoch import EpochPlan, Omissions, train_epoch
from appliance.site.private_rounds import is_private_process
from appliance.site.pytorch import private_rules
from appliance.site.pytorch.notices import Notices, is_simulated, print_line
from appliance.site.pytorch.private_round import PrivateRound
from appliance.site.pytorch.script_module import unwrap

LossFunction = Callable[[Any, Any], Tensor]

_OMISSIONS = "train_private omits samples that can't be read, or have no finite gradient"

log = logging.getLogger(__name__)


class _Loss(nn.Module):
    """A loss function with the modules that it names, so that ``train_epoch`` undoes each sample's writes to them."""

    def __init__(self, function: LossFunction) -> None:
        super().__init__()
        self.function = function
        self.named = private_rules.find_modules(function)

    def forward(self, outputs: Any, target: Any) -> Tensor:
        return self.function(outputs, target)


def train_private(
    model: nn.Module, optimizer: Optimizer, train_set: Any, loss_fn: LossFunction, *, batch_size: int
) -> None:
    """Train one epoch with DP-SGD. Call it once for each epoch that ``federate`` yields.

    ```python
    loss_fn = nn.functional.cross_entropy
    keep = [optimizer]
    for epoch in federate(model, train_samples=900, keep=keep, epochs=10):
        train_private(model, optimizer, train_set, loss_fn, batch_size=64)
    ```

    In a study with ``privacy.epsilon``, the site's ledger sets the noise. Anywhere else, the call clips each sample's
    gradient, and adds no noise. It returns nothing, because a training loss would not be private.
    See docs/guides/differential-privacy.md#make-your-own-network-private.

    Args:
        model: The network that you have passed to ``federate``.
        optimizer: The optimizer of the network's parameters. It takes one step for each batch.
        train_set: A map-style dataset, in which ``train_set[i]`` is one sample's ``(inputs, target)``.
        loss_fn: Is called as ``loss_fn(model(inputs), target)`` on a batch of one sample, and returns one number.
        batch_size: The mean size of a batch. In a private study, it must equal ``training.batch_size``.

    Raises:
        OperatorError: The model, the optimizer, the loss or the dataset can't be used with DP-SGD, or a private study
            makes the call outside the loop of ``federate``.
    """
    attempt = PrivateRound.current
    if attempt is not None:
        with attempt.call():
            network = _check_arguments(model, optimizer, train_set, loss_fn, batch_size)
            attempt.check_arguments(network, optimizer, len(train_set), batch_size)
            loss = _Loss(loss_fn)
            attempt.loss_modules = loss.named
            omissions = train_epoch(network, optimizer, train_set, loss, attempt.plan)
            if is_simulated():  # on a node, crafted weights could make all samples fail but one
                _require_gradients(omissions)
            _add_notices(attempt.notices, train_set, omissions)
        return

    if is_private_process():
        raise OperatorError(
            "in a private study, train_private runs only in the loop of federate, which charges the site's ledger",
            remedy="remove the call before or after the loop",
        )
    network = _check_arguments(model, optimizer, train_set, loss_fn, batch_size)
    _announce_no_noise()

    rows = max(1, len(train_set))
    plan = EpochPlan(steps=max(1, round(rows / batch_size)), rate=min(1.0, batch_size / rows), rows=rows, noise=0.0)
    omissions = train_epoch(network, optimizer, train_set, _Loss(loss_fn), plan)
    _require_gradients(omissions)
    if omissions.omitted:
        log.warning("%s", _OMISSIONS, exc_info=omissions.first_error)


def _check_arguments(
    model: nn.Module, optimizer: Optimizer, train_set: Any, loss_fn: LossFunction, batch_size: int
) -> nn.Module:
    """Return the model without its wrappers. A run alone has the same rules, so that the author learns them early."""
    if not isinstance(model, nn.Module):
        raise OperatorError(f"train_private needs a torch.nn.Module, and got a {type(model).__name__}")
    if not isinstance(batch_size, Integral) or batch_size < 1:
        raise OperatorError(f"batch_size is {batch_size!r}: give a whole number of samples, at least 1")

    network = unwrap(model)
    private_rules.check_single_process()
    private_rules.check_model(network)
    private_rules.check_optimizer(optimizer, network)
    private_rules.check_loss(loss_fn, network)
    private_rules.check_dataset(train_set)
    return network


def _require_gradients(omissions: Omissions) -> None:
    if not omissions.omitted or omissions.used:
        return

    error = omissions.first_error
    cause = "none is finite" if error is None else f"{type(error).__name__}: {error}"
    raise OperatorError(
        f"no sample has given a gradient ({cause}); train_set[i] must be (inputs, target), and "
        "loss_fn(model(inputs), target) must be one finite number for a batch of one sample"
    ) from error


def _add_notices(notices: Notices, train_set: Any, omissions: Omissions) -> None:
    if omissions.omitted:
        log.warning("%s", _OMISSIONS, exc_info=omissions.first_error)
        notices.add("omitted-samples", f"{_OMISSIONS}. The script's log has the first error")
    if private_rules.has_subset(train_set):
        notices.add(
            "subset",
            "the training set is a Subset. If it comes from random_split, one more row moves other rows between the "
            "sets, which the guarantee does not cover. Choose each row's set from that row alone, as by its ID's hash",
        )


@functools.cache
def _announce_no_noise() -> None:
    print_line("train_private clips the gradients, but adds no noise: this run is not in a study with privacy.epsilon.")
