"""``federate_trainer``: the loop of ``federate``, driven by a callback of Lightning's or Hugging Face's trainer."""

from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.site.pytorch.federated_loop import find_membership
from appliance.site.pytorch.hugging_face_callback import HuggingFaceHooks
from appliance.site.pytorch.lightning_callback import LightningHooks
from appliance.site.pytorch.trainer_epochs import TrainerEpochs

_LIGHTNING_PACKAGES = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
"""Lightning has two distributions, and a trainer accepts only the callbacks of its own."""


def federate_trainer(
    trainer: Any,
    *,
    train_samples: int,
    val_samples: int,
    keep: Sequence[Any] = (),
    site: Path | str | None = None,
    study: str | None = None,
) -> None:
    """Make the next ``trainer.fit`` of Lightning, or ``trainer.train`` of Hugging Face, take part in a study.

        federate_trainer(trainer, train_samples=len(train_set), val_samples=len(val_set))
        trainer.fit(model, train_loader, val_loader)

    The trainer gets the study's number of epochs, so its schedule spans the study. Its optimizer, scheduler and
    gradient scaler survive a restart, like any further objects in ``keep``. Outside a study, the trainer is unchanged.
    The other arguments are those of ``federate``.

    Raises OperatorError.
    """
    packages = {base.__module__.partition(".")[0] for base in type(trainer).__mro__ if base.__name__ == "Trainer"}
    lightning = next((module for name, module in _LIGHTNING_PACKAGES.items() if name in packages), None)
    if lightning is None and "transformers" not in packages:
        raise OperatorError(f"{type(trainer).__name__} is no Trainer of Lightning or Hugging Face; use federate")

    membership = find_membership(site, study)
    if membership is None:
        return

    epochs = TrainerEpochs(membership, train_samples=train_samples, val_samples=val_samples, keep=keep)
    if lightning is not None:
        callback_class = _combine(LightningHooks, import_module(lightning).Callback)
        trainer.callbacks.insert(0, callback_class(epochs))  # the other callbacks' epochs begin with the global model
    else:
        callback_class = _combine(HuggingFaceHooks, import_module("transformers").TrainerCallback)
        trainer.add_callback(callback_class(trainer, epochs))


def _combine(hooks: type, library_callback: type) -> type:
    """Return a callback class. Its base is chosen this late, because a site has at most one of the libraries."""
    return type("FederatedCallback", (hooks, library_callback), {})
