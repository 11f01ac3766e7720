"""``federate``, which replaces ``range`` in a PyTorch script's training loop."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from numbers import Integral
from pathlib import Path
from typing import Any

from torch import nn

from appliance.common.errors import OperatorError
from appliance.common.layer_patterns import LayerPatterns
from appliance.site.pytorch.evaluation import Evaluate
from appliance.site.pytorch.federated_loop import FederatedLoop, ScriptArguments
from appliance.site.pytorch.membership import find_membership
from appliance.site.pytorch.notices import Notices
from appliance.site.pytorch.personal_loop import PersonalLoop
from appliance.site.pytorch.private_loop import PrivateLoop
from appliance.site.pytorch.schedules import EpochSchedule, Schedule, StepSchedule
from appliance.system.private_process import is_private_process


def federate(
    model: nn.Module,
    evaluate: Evaluate | None = None,
    *,
    train_samples: int | None = None,
    val_samples: int | None = None,
    keep: Sequence[Any] = (),
    epochs: int | range | None = None,
    site: Path | str | None = None,
    study: str | None = None,
    steps: int | range | None = None,
    local: LayerPatterns = (),
    same: Mapping[str, Any] | None = None,
    personal_epochs: int = 0,
    after_load: Callable[[], object] | None = None,
    shared: LayerPatterns = (),
) -> Iterator[int]:
    """Replace ``range`` in a training loop, whose body trains ``model`` for one epoch, or for one step.

    ```python
    def evaluate():
        return {"loss": mean_loss(model, val_set)}

    sizes = {"train_samples": len(train_set), "val_samples": len(val_set)}
    keep = [optimizer]
    for epoch in federate(model, evaluate, **sizes, keep=keep, epochs=10):
        train_one_epoch(model, optimizer)
    ```

    In a study, each round loads and evaluates the global model, yields its epochs or steps, and submits the weights.
    After the loop, ``model`` is the latest global model. Outside a study, the loop trains alone, and evaluates after
    each epoch, or after each twentieth of the steps. In a private study, the body must train with ``train_private``,
    and the metrics stay at the site. Such a study rejects the sizes, ``steps``, ``local``, ``same``,
    ``personal_epochs``, ``after_load`` and ``shared``. For the exact rules, see docs/reference/training-programs.md.

    Args:
        model: The network to train. The global weights are loaded into it in place. All members get the initial
            parameters of the site that starts the study, and the buffers must begin equal at all sites, except for
            those in ``local``. Pass several networks in one ``nn.ModuleDict``.
        evaluate: Returns the metrics of ``model`` on this site's validation set, such as ``{"loss": 0.4}``. It takes no
            arguments, and is called for each global model, in evaluation mode. Without it, the study has no metrics.
            To get a classifier's pooled AUROC, return ``logits`` and ``targets`` with a row for each sample.
            See docs/reference/metrics.md#scores-of-a-script.
        train_samples: The size of this site's training set, which weights its update. Omit it and ``val_samples``
            in a script with ``train_private``: the site then counts its privacy units, and ``evaluate`` takes an
            iterable with the ``Records`` of each validation unit.
        val_samples: The size of this site's validation set, which weights its metrics. ``evaluate`` requires it.
        keep: The objects whose state must survive a pause or a restart, such as the optimizer and the scheduler. Each
            is a dictionary, a ``torch.Generator``, or has ``state_dict`` and ``load_state_dict``. The state is saved
            after each round, and stays at the site. See docs/reference/training-programs.md#kept-state.
        epochs: The number of epochs, or a range such as ``range(1, 11)``. Outside a study, the default is one epoch. A
            study runs its own number, which is ``rounds.last`` times ``training.epochs``.
        site: The node's site socket, for a script that you start yourself. The default is ``P2PFL_SITE``. Without
            either, the script trains alone.
        study: The name of the study to join through ``site``. It is used only if ``P2PFL_STUDY`` is not set.
        steps: This site's number or range of steps, instead of ``epochs``. The site divides them by the study's rounds,
            and needs at least one step in each round. Sites may have different numbers of steps.
        local: The layers, parameters and buffers that stay at the site, as module types or patterns of names, such as
            ``[nn.BatchNorm2d, "head"]``. An entry that matches nothing is an error.
            See docs/reference/training-programs.md#exchanged-tensors.
        same: The values that must equal those of the starting site, by name, such as ``{"classes": classes}``. A site
            with another value does not train. All members get a hash of each value, so they can confirm a guess.
        personal_epochs: How many of the last ``epochs`` this site trains by itself, once the study has finished. After
            the loop, ``model`` is then the site's personalized model. Nothing about these epochs leaves the site. They
            can't be combined with ``steps``. See docs/reference/personalization.md#personal-epochs.
        after_load: A function without arguments, which runs after each load of the global model, without gradients.
            In it, copy the model's weights into any copy that training writes back, such as float32 master weights.
            See docs/reference/training-programs.md#verified-facts.
        shared: The frozen parameters that the sites average like trained ones, in the notation of ``local``. Name a
            teacher or a moving average that training updates, and layers that the script unfreezes later.

    Returns:
        The numbers of the epochs or steps to train. If a round is repeated, its numbers are yielded again.

    Raises:
        OperatorError: An argument is invalid, or the script does not fit the study.
    """
    arguments = ScriptArguments(
        train_samples=train_samples,
        val_samples=val_samples,
        keep=keep,
        local=local,
        same=same,
        after_load=after_load,
        shared=shared,
    )
    schedule = _choose_schedule(epochs, steps, personal_epochs)
    loop: FederatedLoop
    if is_private_process():
        loop = PrivateLoop(model, evaluate, arguments, schedule)
    elif personal_epochs:
        loop = PersonalLoop(model, evaluate, arguments, schedule, Notices())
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
