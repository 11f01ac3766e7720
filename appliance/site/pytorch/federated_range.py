"""``federate``, which replaces ``range`` in a PyTorch script's training loop."""

from collections.abc import Iterator, Mapping, Sequence
from numbers import Integral
from pathlib import Path
from typing import Any

from torch import nn

from appliance.common.errors import OperatorError
from appliance.common.layer_patterns import LayerPatterns
from appliance.site.private_rounds import is_private_process
from appliance.site.pytorch.evaluation import Evaluate
from appliance.site.pytorch.federated_loop import FederatedLoop, ScriptArguments
from appliance.site.pytorch.membership import find_membership
from appliance.site.pytorch.notices import Notices
from appliance.site.pytorch.private_loop import PrivateLoop
from appliance.site.pytorch.schedules import EpochSchedule, Schedule, StepSchedule


def federate(
    model: nn.Module,
    evaluate: Evaluate | None = None,
    *,
    train_samples: int,
    val_samples: int | None = None,
    keep: Sequence[Any] = (),
    epochs: int | range | None = None,
    site: Path | str | None = None,
    study: str | None = None,
    steps: int | range | None = None,
    local: LayerPatterns = (),
    same: Mapping[str, Any] | None = None,
    personal_epochs: int = 0,
) -> Iterator[int]:
    """Replace ``range`` in a training loop, whose body trains ``model`` for one epoch, or for one step.

        for epoch in federate(model, evaluate, train_samples=900, val_samples=100, keep=[optimizer], epochs=10):
            train_one_epoch()

    In a study, each round loads and evaluates the global model, yields its epochs or steps, and submits the weights.
    After the loop, ``model`` is the latest global model. Outside a study, the loop trains alone, and evaluates after
    each epoch, or after each twentieth of the steps. In a private study, the body must train with ``train_private``,
    and the metrics stay at the site.

    Args:
        evaluate: returns the metrics of ``model`` on this site's validation set, such as ``{"loss": 0.4}``. Without it,
            the study has no metrics.
        train_samples, val_samples: the sizes of this site's training set and validation set.
        keep: the objects whose state survives a restart, such as the optimizer and the scheduler. It stays at the site.
        epochs: their number, or a range such as ``range(1, 11)``; None is one epoch. A study sets its own number.
        steps: instead of ``epochs``, this site's number or range of steps, which it divides by the study's rounds.
        local: the layers, parameters and buffers that stay at the site, as module types or patterns of names.
        same: the values that must equal those of the starting site, by name. All members get a hash of each value.
        personal_epochs: how many of the last ``epochs`` this site trains by itself, once the study has finished. After
            the loop, ``model`` is then the site's own. Nothing about these epochs leaves the site.
        site, study: for a script that you start yourself, the node's site socket and the study's name. ``site``
            defaults to ``P2PFL_SITE``, and ``P2PFL_STUDY`` overrides ``study``.

    Raises OperatorError.
    """
    arguments = ScriptArguments(train_samples=train_samples, val_samples=val_samples, keep=keep, local=local, same=same)
    schedule = _choose_schedule(epochs, steps, personal_epochs)
    loop: FederatedLoop
    if is_private_process():
        loop = PrivateLoop(model, evaluate, arguments, schedule)
    else:
        loop = FederatedLoop(model, evaluate, arguments, schedule, Notices())

    membership = find_membership(site, study)
    if membership is None:
        return loop.run_alone()
    return loop.run(membership)


def _choose_schedule(epochs: int | range | None, steps: int | range | None, personal_epochs: int) -> Schedule:
    if not isinstance(personal_epochs, Integral) or personal_epochs < 0:
        raise OperatorError(f"personal_epochs is {personal_epochs!r}: give a whole number of epochs, or 0")
    if personal_epochs and epochs is None:
        raise OperatorError("personal_epochs counts the last of epochs=, so it needs that, and can't follow steps=")

    if steps is None:
        own = None if epochs is None else _as_range(epochs)
        return EpochSchedule(own, int(personal_epochs))
    if epochs is not None:
        raise OperatorError("give federate either epochs or steps")
    return StepSchedule(_as_range(steps))


def _as_range(count: int | range) -> range:
    return count if isinstance(count, range) else range(count)
