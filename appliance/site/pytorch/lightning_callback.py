"""The hooks of a Lightning callback that takes the trainer's epochs from a study."""

import functools
from typing import Any

from appliance.common.errors import OperatorError
from appliance.site.pytorch.trainer_epochs import TrainerEpochs


class LightningHooks:
    def __init__(self, epochs: TrainerEpochs) -> None:
        self._epochs = epochs

    def setup(self, trainer: Any, _module: Any, stage: str) -> None:
        if stage != "fit":
            return
        if trainer.max_steps != -1:
            raise OperatorError("a study's rounds consist of epochs: give the Trainer max_epochs instead of max_steps")
        trainer.fit_loop.max_epochs = self._epochs.plan(max(trainer.max_epochs, 1))

    def on_train_start(self, trainer: Any, module: Any) -> None:
        epoch_loop = trainer.fit_loop.epoch_loop
        objects = [
            *trainer.optimizers,
            *(config.scheduler for config in trainer.lr_scheduler_configs),
            trainer.precision_plugin,  # the gradient scaler
            epoch_loop.automatic_optimization.optim_progress,  # trainer.global_step
            epoch_loop.manual_optimization.optim_step_progress,
        ]
        self._epochs.start(module, functools.partial(_validate, trainer), objects)

    def on_train_epoch_start(self, trainer: Any, _module: Any) -> None:
        """Take the next epoch. Only here has Lightning stepped all schedulers for the previous one."""
        epoch = self._epochs.next()
        if epoch is None:
            raise StopIteration  # Lightning's loop over epochs ends on it

        progress = trainer.fit_loop.epoch_progress.current
        progress.processed = epoch
        progress.completed = epoch  # trainer.current_epoch
        for loader in trainer.fit_loop._combined_loader.flattened:
            _set_sampler_epoch(loader, epoch)

        if epoch == 0:  # Lightning creates the first epoch's iterator only once, but that epoch may be repeated
            iter(trainer.fit_loop._data_fetcher)

    def on_train_epoch_end(self, trainer: Any, _module: Any) -> None:
        """Keep the loop going after the last epoch, which is yet to be submitted, and may have to be repeated."""
        progress = trainer.fit_loop.epoch_progress.current
        progress.processed = min(progress.processed, trainer.max_epochs - 1)

    def on_fit_end(self, _trainer: Any, _module: Any) -> None:
        self._epochs.finish()


def _validate(trainer: Any) -> dict[str, Any]:
    """Return what the validation loop logs. ``trainer.validate`` can't run inside ``trainer.fit``."""
    callbacks = trainer.callbacks
    trainer.callbacks = [callback for callback in callbacks if not _swaps_weights(callback)]
    trainer.validating = True
    results = trainer.fit_loop.epoch_loop.val_loop.run()
    trainer.training = True
    trainer.callbacks = callbacks

    metrics = {}
    for loader_metrics in results:
        metrics.update(loader_metrics)
    if not metrics:
        raise OperatorError(
            'the study needs metrics: give fit a validation loader, and call self.log("val_loss", ...) in '
            "validation_step"
        )
    return metrics


def _swaps_weights(callback: object) -> bool:
    """Return whether a callback would validate the site's own average instead of the global model."""
    return any(base.__name__ == "WeightAveraging" for base in type(callback).__mro__)


def _set_sampler_epoch(loader: Any, epoch: int) -> None:
    batch_sampler = getattr(loader, "batch_sampler", None)
    for owner in (loader, batch_sampler):
        sampler = getattr(owner, "sampler", None)
        if sampler is not None and hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
