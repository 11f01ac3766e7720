"""The hooks of a Hugging Face ``TrainerCallback`` that takes the trainer's epochs from a study."""

import math
import sys
from typing import Any

from appliance.common.errors import OperatorError
from appliance.site.pytorch.trainer_epochs import TrainerEpochs

_METRIC_PREFIX = "eval_"
_TIMING_SUFFIXES = ("_runtime", "_per_second", "_time")


class _StepCount:
    """The trainer's count of steps, by which it evaluates and saves, as an object to keep."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, int]:
        return {"global_step": self._trainer.state.global_step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._trainer.state.global_step = state["global_step"]
        self._trainer._globalstep_last_logged = state["global_step"]  # the logged loss is a mean since this step


class HuggingFaceHooks:
    def __init__(self, trainer: Any, epochs: TrainerEpochs) -> None:
        if trainer.args.max_steps > 0:
            raise OperatorError("a study's rounds consist of epochs: set num_train_epochs instead of max_steps")

        self._trainer = trainer
        self._epochs = epochs
        self._epoch = 0
        self._steps_per_epoch = 0
        self._plan_training = trainer.set_initial_training_values
        trainer.set_initial_training_values = self._plan_open_ended_training

    def _plan_open_ended_training(self, args: Any, *arguments: Any, **keywords: Any) -> tuple[Any, ...]:
        """Size the schedule for the study, but let the loop run until the study ends, which may repeat a round."""
        args.num_train_epochs = self._epochs.plan(math.ceil(args.num_train_epochs))
        _, self._steps_per_epoch, *others = self._plan_training(args, *arguments, **keywords)
        return sys.maxsize, self._steps_per_epoch, *others

    def on_train_begin(self, _args: Any, state: Any, _control: Any, *, train_dataloader: Any, **_: Any) -> None:
        trainer = self._trainer
        state.num_train_epochs = self._epochs.total
        objects = [trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler, _StepCount(trainer)]
        self._epochs.start(trainer.model, self._evaluate, objects)

        # The trainer shuffles by its own count of epochs, which begins again after a restart.
        if set_epoch := getattr(train_dataloader, "set_epoch", None):
            train_dataloader.set_epoch = lambda _: set_epoch(self._epoch)

    def on_epoch_begin(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        """Take the next epoch. Only here has the trainer stepped all schedulers for the previous one."""
        epoch = self._epochs.next()
        if epoch is None:
            control.should_training_stop = True  # after one more step, which ``finish`` undoes
            state.max_steps = sys.maxsize  # at max_steps, it would save that step's weights
            return

        self._epoch = epoch
        state.epoch = float(epoch)
        state.max_steps = state.global_step + (self._epochs.total - epoch) * self._steps_per_epoch

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.max_steps == sys.maxsize:
            state.epoch = self._epoch + 1.0
            control.should_evaluate = False
            control.should_save = False
            return

        # The trainer has just computed the epoch from its own count.
        fraction_done = state.epoch % 1 or 1.0
        state.epoch = self._epoch + fraction_done

    def on_epoch_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.max_steps == sys.maxsize:
            state.max_steps = state.global_step
            control.should_evaluate = False
            control.should_save = False
        elif state.global_step == state.max_steps:  # the last epoch is yet to be submitted
            control.should_training_stop = False

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._epochs.finish()

    def _evaluate(self) -> dict[str, float]:
        metrics = {}
        for name, value in self._trainer.evaluate().items():
            if name.startswith(_METRIC_PREFIX) and not name.endswith(_TIMING_SUFFIXES):
                metrics[name.removeprefix(_METRIC_PREFIX)] = value
        return metrics
