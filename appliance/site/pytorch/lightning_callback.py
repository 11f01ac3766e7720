"""The hooks of a Lightning callback that takes the trainer's epochs or steps from a study.

One epoch of the trainer's loop is one of the study's epochs or, with ``max_steps``, the steps of one round.
With manual optimization and ``max_steps``, it also ends with a pass over the data.
"""

import functools
import math
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from appliance.common.errors import OperatorError
from appliance.site.pytorch.batch_stream import BatchStream, set_epoch
from appliance.site.pytorch.evaluation import NO_METRICS
from appliance.site.pytorch.lightning_checkpoints import GlobalCheckpoints, find_model_checkpoints, has_base
from appliance.site.pytorch.lightning_scores import Batch, join_batches, read_batch
from appliance.site.pytorch.trainer_rounds import TrainerRounds


class _RoundBatches:
    """Stands in for the loader of a trainer that counts steps.

    Attributes:
        last_step: the trainer's ``global_step`` at which the round ends.
        length: the most batches in one epoch of the trainer.
        pass_length: the batches in one pass over the data; None for a stream.
    """

    def __init__(self, trainer: Any) -> None:
        combined = trainer.fit_loop._combined_loader
        self.last_step = 0
        self.length = 1
        self.pass_length = None if math.isinf(trainer.num_training_batches) else int(trainer.num_training_batches)
        self.stream = BatchStream(combined, combined.flattened, self.pass_length)
        self._trainer = trainer

    @property
    def finished_passes(self) -> int:
        return self.stream.passes + (self.stream.position == self.pass_length)

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Any]:
        while self._trainer.global_step < self.last_step:
            batch, _, _ = self.stream.next_batch()
            yield batch

    def begin_epoch(self) -> None:
        trainer = self._trainer
        if trainer.lightning_module.automatic_optimization:
            self.length = (self.last_step - trainer.global_step) * trainer.accumulate_grad_batches
        elif self.pass_length:  # the module may step after any number of batches, and ask for ``is_last_batch``
            self.length = self.pass_length - self.stream.position % self.pass_length
        else:
            self.length = sys.maxsize

        fit_loop = trainer.fit_loop
        fit_loop.max_batches = math.inf if self.length == sys.maxsize else self.length
        fit_loop._data_fetcher.setup(type(fit_loop._combined_loader)(self))


class LightningHooks:
    def attach(self, trainer: Any, rounds: TrainerRounds, *, scores: bool) -> None:
        self._has_scores = scores
        self._scored_batches: list[Batch] | None = None
        """None unless the global model's scores are being collected."""
        self._rounds = rounds
        self._batches: _RoundBatches | None = None
        self._pass_schedulers: list[tuple[Any, int]] = []
        self._first_step = 0
        self._progress = {"epoch": -1, "passes": 0}
        """The trainer's latest finished epoch, and the passes over the data for which its schedulers have stepped."""
        trainer.callbacks.insert(0, self)  # the other callbacks' epochs begin with the global model

    def setup(self, trainer: Any, _module: Any, stage: str) -> None:
        if stage != "fit":
            return

        for callback in trainer.early_stopping_callbacks:
            trainer.callbacks.remove(callback)
            self._rounds.disable_early_stopping()

        self._max_steps = trainer.max_steps
        if self._max_steps == -1:
            self._own_epochs = max(trainer.max_epochs or 1, 1)
            trainer.fit_loop.max_epochs = self._rounds.plan_epochs(range(self._own_epochs))

    def on_load_checkpoint(self, trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Take only the starting point from a checkpoint's progress. After a restart, the kept state replaces it."""
        if trainer.state.fn != "fit":
            return

        self._first_step = checkpoint.get("global_step", 0)
        first_epoch = checkpoint.get("epoch", 0)
        if loops := checkpoint.pop("loops", None):
            first_epoch = loops["fit_loop"]["epoch_progress"]["current"]["started"]
        if self._max_steps == -1:
            trainer.fit_loop.max_epochs = self._rounds.plan_epochs(range(first_epoch, self._own_epochs))

        checkpoint["epoch"] = 0
        checkpoint["global_step"] = 0
        for callback in find_model_checkpoints(trainer):  # their best model may not be from this study
            checkpoint.get("callbacks", {}).pop(callback.state_key, None)

    def on_train_start(self, trainer: Any, module: Any) -> None:
        epoch_loop = trainer.fit_loop.epoch_loop
        automatic_steps = epoch_loop.automatic_optimization.optim_progress
        manual_steps = epoch_loop.manual_optimization.optim_step_progress
        counted = automatic_steps.optimizer.step if module.automatic_optimization else manual_steps
        counted.total.completed = self._first_step  # trainer.global_step

        # Lightning would validate and save this site's own model.
        self._has_validation_set = trainer.enable_validation
        self._limit_val_batches = trainer.limit_val_batches
        trainer.limit_val_batches = 0
        self._checkpoints = GlobalCheckpoints(trainer)

        trainer_state = {
            "progress": self._progress,
            "checkpoints": self._checkpoints,
            "metrics": trainer.callback_metrics,  # a checkpoint may monitor one of the last epoch
        }
        if self._max_steps != -1:
            trainer_state["stream"] = self._count_steps(trainer, module).stream

        objects = [
            *trainer.optimizers,
            *(config.scheduler for config in trainer.lr_scheduler_configs),
            trainer.precision_plugin,  # the gradient scaler
            automatic_steps,
            manual_steps,
        ]
        evaluate = functools.partial(self._evaluate, trainer, module)
        self._rounds.start(
            module,
            evaluate,
            objects,
            trainer_state,
            has_validation_set=self._has_validation_set,
            scheduler_paces=self._expect_paces(trainer, objects),
        )

    def _expect_paces(self, trainer: Any, objects: list[Any]) -> dict[int, float]:
        """Return ``ScriptArguments.scheduler_paces`` for the schedulers that step with the optimizer."""
        pace = 1
        if self._batches is None and not math.isinf(trainer.num_training_batches):
            pace = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        configs = trainer.lr_scheduler_configs
        return {objects.index(config.scheduler): pace for config in configs if config.interval == "step"}

    def _count_steps(self, trainer: Any, module: Any) -> _RoundBatches:
        """Replace the trainer's epochs with rounds. Its schedulers still take an epoch for a pass over the data."""
        if trainer.reload_dataloaders_every_n_epochs:
            raise OperatorError("with max_steps, remove reload_dataloaders_every_n_epochs: each epoch is one round")

        self._batches = _RoundBatches(trainer)
        pass_length = self._batches.pass_length
        last_step = self._max_steps
        if pass_length and module.automatic_optimization:
            last_step = int(trainer.estimated_stepping_batches)  # max_epochs may end training first
        self._rounds.plan_steps(range(self._first_step, last_step))
        trainer.fit_loop.max_epochs = -1

        for config in trainer.lr_scheduler_configs:
            if config.interval == "epoch" and module.automatic_optimization:
                self._pass_schedulers.append((config, config.frequency))
                config.frequency = sys.maxsize

        self._batches.stream.skip(self._first_step * trainer.accumulate_grad_batches, pass_length)
        self._progress["passes"] = self._batches.stream.passes
        return self._batches

    def on_train_epoch_start(self, trainer: Any, _module: Any) -> None:
        """Take the next epoch or steps. Only here has Lightning stepped all schedulers for the previous epoch."""
        fit_loop = trainer.fit_loop
        fit_loop.epoch_loop.max_steps = self._max_steps
        batches = self._batches
        if batches is not None and trainer.global_step < batches.last_step:
            batches.begin_epoch()  # with manual optimization, a pass has ended within the round
            return

        part = self._rounds.next()
        if part is None:
            raise StopIteration  # Lightning's loop over epochs ends on it

        epoch = part.start if batches is None else self._progress["epoch"] + 1
        _set_progress(trainer, ready=epoch + 1, started=epoch, completed=epoch)
        if batches is None:
            for loader in fit_loop._combined_loader.flattened:
                set_epoch(loader, epoch)
        else:
            batches.last_step = min(trainer.global_step + len(part), part.stop)
            batches.begin_epoch()

        if epoch == 0:  # Lightning creates the first epoch's iterator only once, but that epoch may be repeated
            iter(fit_loop._data_fetcher)

    def on_train_batch_start(self, trainer: Any, module: Any, *_: Any) -> None:
        if self._batches is None or self._progress["passes"] == self._batches.stream.passes:
            return

        self._progress["passes"] += 1
        for config, frequency in self._pass_schedulers:
            metric = trainer.callback_metrics[config.monitor] if config.reduce_on_plateau else None
            if self._progress["passes"] % frequency == 0:
                module.lr_scheduler_step(config.scheduler, metric)

    def on_train_epoch_end(self, trainer: Any, _module: Any) -> None:
        """Keep the loop going after the last epoch, which is yet to be submitted, and may have to be repeated."""
        self._progress["epoch"] = trainer.current_epoch
        trainer.fit_loop.epoch_loop.max_steps = -1
        if self._batches is None:
            progress = trainer.fit_loop.epoch_progress.current
            progress.processed = min(progress.processed, trainer.max_epochs - 1)

    def on_validation_batch_end(self, _trainer: Any, _module: Any, outputs: Any, *_: Any, **__: Any) -> None:
        if self._scored_batches is not None:
            self._scored_batches.append(read_batch(outputs))

    def on_fit_end(self, trainer: Any, _module: Any) -> None:
        self._rounds.finish()
        self._rounds.load_global_model()  # a callback may have replaced it with an average of this site's weights
        trainer.limit_val_batches = self._limit_val_batches

    def _evaluate(self, trainer: Any, module: Any) -> Mapping[str, Any]:
        """Validate and save the global model, as Lightning does with its own at the end of an epoch."""
        finished = self._progress["epoch"]
        has_trained = finished >= 0  # alone, the trainer never saves the initial model
        if has_trained:
            _set_progress(trainer, ready=finished + 1, started=finished + 1, completed=finished)

        callbacks = trainer.callbacks
        trainer.callbacks = [each for each in callbacks if not has_base(each, "WeightAveraging")]  # it swaps weights

        metrics = NO_METRICS
        if self._has_validation_set:
            earlier = dict(trainer.callback_metrics)
            trainer.limit_val_batches = self._limit_val_batches
            self._scored_batches = [] if self._has_scores else None
            results = _validate(trainer)
            scores = join_batches(self._scored_batches or [], trainer)
            self._scored_batches = None
            trainer.limit_val_batches = 0

            logged = {name: value for name, value in trainer.callback_metrics.items() if value is not earlier.get(name)}
            metrics = _select_metrics(results, logged) | scores
            if not metrics:
                raise OperatorError(
                    'validation_step logs no metric: call self.log("val_loss", ...) in it, or give fit no validation '
                    "loader"
                )
            self._step_plateau_schedulers(trainer, module, logged, has_trained=has_trained)

        if has_trained:
            self._checkpoints.save(finished + 1 if self._batches is None else self._batches.finished_passes)
        trainer.callbacks = callbacks
        return metrics

    def _step_plateau_schedulers(
        self, trainer: Any, module: Any, logged: Mapping[str, Any], *, has_trained: bool
    ) -> None:
        """Step them once for each validation. In each epoch, the repeated value would look like a plateau."""
        for config in trainer.lr_scheduler_configs:
            if not module.automatic_optimization or not config.reduce_on_plateau or config.monitor not in logged:
                continue

            config.frequency = sys.maxsize
            self._pass_schedulers = [entry for entry in self._pass_schedulers if entry[0] is not config]
            if has_trained:
                module.lr_scheduler_step(config.scheduler, logged[config.monitor])


def _validate(trainer: Any) -> list[dict[str, Any]]:
    """Return the results for each loader. ``trainer.validate`` can't run inside ``trainer.fit``."""
    trainer.validating = True
    results: list[dict[str, Any]] = trainer.fit_loop.epoch_loop.val_loop.run()
    trainer.training = True
    return results


def _select_metrics(results: list[dict[str, Any]], logged: Mapping[str, Any]) -> dict[str, Any]:
    """Return the study's metrics. Unlike ``results``, ``logged`` has what is logged with ``logger=False``."""
    metrics = {}
    for loader_metrics in results:
        metrics.update(loader_metrics)

    has_results = bool(metrics)
    for name, value in logged.items():
        is_repeated = name.endswith("_epoch") or f"{name}_epoch" in metrics
        if not is_repeated and (not has_results or name.endswith("loss")):
            metrics.setdefault(name, value)
    return metrics


def _set_progress(trainer: Any, *, ready: int, started: int, completed: int) -> None:
    progress = trainer.fit_loop.epoch_progress.current
    progress.ready = ready
    progress.started = started
    progress.processed = started
    progress.completed = completed  # trainer.current_epoch
