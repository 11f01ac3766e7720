"""``federate_trainer``: the loop of ``federate``, driven by a callback of Lightning's or Hugging Face's trainer."""

import re
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.common.layer_patterns import LayerPatterns
from appliance.site.pytorch.federated_loop import ScriptArguments
from appliance.site.pytorch.hugging_face_callback import HuggingFaceHooks
from appliance.site.pytorch.lightning_callback import LightningHooks
from appliance.site.pytorch.membership import find_membership
from appliance.site.pytorch.private_rules import refuse
from appliance.site.pytorch.sharded_trainers import refuse_sharding
from appliance.site.pytorch.trainer_rounds import TrainerRounds
from appliance.system.private_process import is_private_process

LOWEST_VERSIONS = {"lightning": "2.1", "pytorch_lightning": "2.1", "transformers": "4.49"}
"""The libraries, by their top-level package. The callbacks use private names, which earlier versions lack."""
_CALLBACK_BASES = {
    "lightning": ("lightning.pytorch", "Callback"),
    "pytorch_lightning": ("pytorch_lightning", "Callback"),
    "transformers": ("transformers", "TrainerCallback"),
}
"""Lightning has two distributions, and a trainer accepts only the callbacks of its own."""


def federate_trainer(
    trainer: Any,
    *,
    train_samples: int,
    val_samples: int | None = None,
    keep: Sequence[Any] = (),
    site: Path | str | None = None,
    study: str | None = None,
    local: LayerPatterns = (),
    same: Mapping[str, Any] | None = None,
    scores: bool = False,
    after_load: Callable[[], object] | None = None,
    shared: LayerPatterns = (),
) -> None:
    """Make the next ``trainer.fit`` of Lightning, or ``trainer.train`` of Hugging Face, take part in a study.

    ```python
    federate_trainer(
        trainer, train_samples=len(train_set), val_samples=len(val_set)
    )
    trainer.fit(model, train_loader, val_loader)  # or trainer.train()
    ```

    The trainer gets the study's number of epochs, or divides its ``max_steps`` by the study's rounds, so its schedule
    spans the study. It validates and saves only global models. Outside a study, the trainer is unchanged.
    For the exact rules, see docs/reference/training-programs.md#lightning-and-hugging-face.

    Args:
        trainer: A ``Trainer`` of ``lightning``, ``pytorch_lightning`` or ``transformers``, or of a subclass.
        train_samples: The size of this site's training set, which weights its update.
        val_samples: The size of this site's validation set, which weights its metrics. It is required if the trainer
            has a validation set.
        keep: Further objects whose state must survive a pause or a restart, as in ``federate``. The trainer's
            optimizer, scheduler and gradient scaler are always kept.
        site: The node's site socket, for a script that you start yourself. The default is ``P2PFL_SITE``. Without
            either, the script trains alone.
        study: The name of the study to join through ``site``. It is used only if ``P2PFL_STUDY`` is not set.
        local: The layers, parameters and buffers that stay at the site, as module types or patterns of names, such as
            ``[nn.BatchNorm2d, "head"]``. An entry that matches nothing is an error.
        same: The values that must equal those of the starting site, by name, such as ``{"classes": classes}``. A site
            with another value does not train. All members get a hash of each value, so they can confirm a guess.
        scores: Whether the study gets a classifier's results, such as the pooled AUROC. They come from the logits and
            labels of Hugging Face's evaluation, or from the ``logits`` and ``targets`` that Lightning's
            ``validation_step`` returns. See docs/reference/metrics.md#scores-of-a-script.
        after_load: A function that is called after each load of the global model, as in ``federate``.
        shared: The frozen parameters that the sites average like trained ones, such as a teacher, as in ``federate``.

    Raises:
        OperatorError: ``trainer`` is no such trainer, or its library is too old. A study with differential privacy is
            an error too, because a trainer adds no noise. So are DeepSpeed and FSDP in a study.
    """
    packages = {base.__module__.partition(".")[0] for base in type(trainer).__mro__ if base.__name__ == "Trainer"}
    library = next((name for name in LOWEST_VERSIONS if name in packages), None)
    if library is None:
        raise OperatorError(
            f"{type(trainer).__name__} is no Trainer of Lightning or Hugging Face", remedy="use federate"
        )

    if is_private_process():
        raise refuse("federate_trainer", "a Trainer adds no noise", "call train_private in the loop of federate")

    membership = find_membership(site, study)
    if membership is None:
        return
    _require_version(library)
    refuse_sharding(trainer, library)

    arguments = ScriptArguments(
        train_samples=train_samples,
        val_samples=val_samples,
        keep=keep,
        local=local,
        same=same,
        after_load=after_load,
        shared=shared,
    )
    rounds = TrainerRounds(membership, arguments)
    callback = _new_callback(library)
    callback.attach(trainer, rounds, scores=scores)


def _require_version(library: str) -> None:
    installed = import_module(library).__version__
    lowest = LOWEST_VERSIONS[library]
    if _release(installed) < _release(lowest):
        raise OperatorError(f"federate_trainer needs {library} {lowest} or later, and this site has {installed}")


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _new_callback(library: str) -> Any:
    """Return a callback. Its base class is chosen this late, because a site has at most one of the libraries."""
    module, base = _CALLBACK_BASES[library]
    hooks = HuggingFaceHooks if library == "transformers" else LightningHooks

    def reduce(callback: object) -> tuple[Any, ...]:  # Lightning's ddp_spawn pickles the trainer
        return _new_callback, (library,), vars(callback)

    callback_class = type("FederatedCallback", (hooks, getattr(import_module(module), base)), {"__reduce__": reduce})
    return callback_class()
