"""``train_private``, which replaces the loop over batches in a PyTorch script."""

import functools
import logging
from collections.abc import Callable, Iterable
from typing import Any, ClassVar

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from appliance.common.errors import OperatorError
from appliance.dp_sgd.epoch import EpochOutcome, EpochPlan, MakeSamples, UnitReader, train_epoch
from appliance.dp_sgd.noise_alone import NoiseAloneError
from appliance.site import units
from appliance.site.pytorch import private_rules
from appliance.site.pytorch.notices import Notices, is_simulated, print_line
from appliance.site.pytorch.private_round import PrivateRound
from appliance.site.pytorch.private_state import drawing_with_probe
from appliance.site.pytorch.script_module import unwrap
from appliance.site.records import Records
from appliance.system.private_process import UPGRADE_STEP, is_private_process

LossFunction = Callable[[Any, Any], Tensor]

_OMISSIONS = "train_private omits samples that can't be made, or have no finite gradient"
_NO_SAMPLES = "make_samples has yielded no sample for any unit of this epoch"
_NO_GRADIENT = "the gradient of every sample in this epoch is 0"
_CANCELLING_WEIGHTS = (
    'The class weights of loss_fn have no effect on a batch of one sample with reduction="mean"; use reduction="sum".'
)

log = logging.getLogger(__name__)


class _Learning:
    """``has_begun`` says whether any epoch of this process has had a gradient."""

    has_begun: ClassVar[bool] = False


class _Loss(nn.Module):
    """A loss function with the modules that it names, so that ``train_epoch`` undoes each sample's writes to them."""

    def __init__(self, function: LossFunction) -> None:
        super().__init__()
        self.function = function
        self.named = private_rules.find_modules(function)

    def forward(self, outputs: Any, target: Any) -> Tensor:
        return self.function(outputs, target)


def train_private(
    model: nn.Module,
    optimizer: Optimizer,
    make_samples: Callable[[Records], Iterable[tuple[Any, Any]]],
    loss_fn: LossFunction,
    *,
    batch_size: int,
    scheduler: LRScheduler | None = None,
) -> None:
    """Train one epoch with DP-SGD on the site's privacy units. Call it once for each epoch that ``federate`` yields.

    ```python
    def make_samples(records):
        for image, label in zip(records["images"], records["labels"]):
            yield torch.tensor(image) / 255, int(label)

    for epoch in federate(model, keep=[optimizer], epochs=10):
        train_private(model, optimizer, make_samples, loss_fn, batch_size=64)
    ```

    The site draws the units, and all samples of one unit are clipped together. In a study with ``privacy.epsilon``, the
    site's ledger sets the noise. Anywhere else, the call adds no noise. It returns nothing, because a training loss
    would not be private. See docs/reference/private-scripts.md.

    Args:
        model: The network that you have passed to ``federate``.
        optimizer: The optimizer of the network's parameters. It takes one step for each batch.
        make_samples: Takes the ``Records`` of one unit, and yields any number of ``(inputs, target)``, without a batch
            axis. It must keep nothing from one unit for another.
        loss_fn: Is called as ``loss_fn(model(inputs), target)`` on a batch of one sample, and returns one number. If
            ``inputs`` is a dictionary whose keys ``forward`` takes, the call is ``model(**inputs)``.
        batch_size: The mean number of units in a batch. In a private study, it must equal ``training.batch_size``.
        scheduler: A scheduler that steps after each batch. It must be in ``keep``. See ``steps_per_epoch``.

    Raises:
        OperatorError: The model, the optimizer or the loss can't be used with DP-SGD, most units give no gradient, or a
            private study makes the call outside the loop of ``federate``.
    """
    attempt = PrivateRound.current
    if attempt is not None:
        with attempt.call():
            network = _check_arguments(model, optimizer, make_samples, loss_fn, batch_size)
            attempt.check_arguments(network, optimizer, scheduler, batch_size)
            attempt.named_modules = private_rules.find_modules(loss_fn) + private_rules.find_modules(make_samples)
            plan = attempt.plan
            outcome = _train(network, optimizer, make_samples, loss_fn, batch_size, plan=plan, scheduler=scheduler)
            _judge_privately(outcome, attempt.notices)
        return

    if is_private_process():
        raise OperatorError(
            "in a private study, train_private runs only in the loop of federate, which charges the site's ledger",
            remedy="remove the call before or after the loop",
        )
    network = _check_arguments(model, optimizer, make_samples, loss_fn, batch_size)
    _announce("train_private clips the gradients, but adds no noise: this run is not in a study with privacy.epsilon.")

    plan = _plan_without_noise(batch_size)
    outcome = _train(network, optimizer, make_samples, loss_fn, batch_size, plan=plan, scheduler=scheduler)
    _require_gradients(outcome)
    if outcome.omitted:
        _log_omissions(outcome, with_numbers=True)


def _check_arguments(
    model: nn.Module,
    optimizer: Optimizer,
    make_samples: object,
    loss_fn: LossFunction,
    batch_size: int,
) -> nn.Module:
    """Return the model without its wrappers. A run alone has the same rules, so that the author learns them early."""
    if not isinstance(model, nn.Module):
        raise OperatorError(f"train_private needs a torch.nn.Module, and got a {type(model).__name__}")
    if not callable(make_samples):
        what = f"a {type(make_samples).__name__} that the script has built"
        raise private_rules.refuse(what, "one unit may have changed all of its samples", UPGRADE_STEP)
    units.require_batch_size(batch_size)

    network = unwrap(model)
    private_rules.check_single_process()
    private_rules.check_model(network)
    private_rules.check_optimizer(optimizer, network)
    private_rules.check_loss(loss_fn, network)
    if private_rules.has_cancelling_weights(loss_fn):
        _announce(_CANCELLING_WEIGHTS)
    return network


def _plan_without_noise(batch_size: int) -> EpochPlan:
    count = units.count_training_units()
    if not count:
        raise OperatorError("the training set has no units", remedy="check the dataset's path and its privacy unit")
    return EpochPlan(steps=units.count_steps(count, batch_size), rate=min(1.0, batch_size / count), rows=count, noise=0)


def _train(
    network: nn.Module,
    optimizer: Optimizer,
    make_samples: MakeSamples,
    loss_fn: LossFunction,
    batch_size: int,
    *,
    plan: EpochPlan,
    scheduler: LRScheduler | None,
) -> EpochOutcome:
    reader = UnitReader(make_samples, private_rules.find_modules(make_samples))
    draw: Callable[[], Iterable[Any]] = functools.partial(units.draw_batch, batch_size)
    loss = _Loss(loss_fn)
    if is_simulated():  # on a node, a refusal would depend on the drawn units
        draw = drawing_with_probe(draw, reader, network, loss)
    after_step = None if scheduler is None else scheduler.step
    return train_epoch(network, optimizer, draw, reader, loss, plan=plan, after_step=after_step)


def _judge_privately(outcome: EpochOutcome, notices: Notices) -> None:
    """Tell this site's operator the cause. Only the noisy count may fail a round, which other sites see."""
    if is_simulated():
        _require_gradients(outcome)

    if outcome.omitted:
        _log_omissions(outcome, with_numbers=is_simulated())
        notices.add("omitted-samples", f"{_OMISSIONS}. The script's log has the first error")
    elif outcome.drawn and not outcome.used:
        notices.add("no-samples", f"{_NO_SAMPLES}, so this site adds only noise. Run p2pfl-node check")
    elif outcome.used and not outcome.has_gradient:
        notices.add("no-gradient", f"{_NO_GRADIENT}, so this site adds only noise. Run p2pfl-node check")
    outcome.failed.check()


def _log_omissions(outcome: EpochOutcome, *, with_numbers: bool) -> None:
    """On a node, the script's log must not show how many samples were drawn."""
    text = _OMISSIONS
    if with_numbers:
        text += f": {outcome.omitted} of {outcome.samples} in this epoch"
    if outcome.first_error is None:
        text += ". A table's missing number is NaN; replace it in make_samples"
    log.warning("%s", text, exc_info=outcome.first_error)


def _require_gradients(outcome: EpochOutcome) -> None:
    """Raise OperatorError with the cause unless most units have given a gradient, or are without samples."""
    if outcome.drawn and not outcome.used and not outcome.omitted:
        raise OperatorError(_NO_SAMPLES, remedy="check its conditions against the records")
    _Learning.has_begun |= outcome.has_gradient  # later, a hinge loss may well be 0 everywhere
    if outcome.used and not _Learning.has_begun:
        raise OperatorError(_NO_GRADIENT, remedy="check that the loss depends on the outputs, and fits their shape")
    if not outcome.omitted:
        return

    extent = "no sample has given a gradient"
    if outcome.used:
        try:
            outcome.failed.check()
        except NoiseAloneError:
            extent = "most units have given no gradient"
        else:
            return

    error = outcome.first_error
    cause = "it is not finite" if error is None else f"{type(error).__name__}: {error}"
    raise OperatorError(
        f"{extent} ({cause}); make_samples must yield (inputs, target), and "
        "loss_fn(model(inputs), target) must be one finite number for a batch of one sample"
    ) from error


@functools.cache
def _announce(line: str) -> None:
    print_line(line)
