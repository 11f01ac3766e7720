"""The hooks of a Hugging Face ``TrainerCallback`` that takes the trainer's epochs or steps from a study.

One epoch of the trainer's loop is one of the study's epochs or, with ``max_steps``, the steps of one round.
"""

import contextlib
import json
import math
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.site.pytorch.batch_stream import BatchStream, set_epoch
from appliance.site.pytorch.evaluation import NO_METRICS
from appliance.site.pytorch.trainer_rounds import TrainerRounds

_METRIC_PREFIX = "eval_"
_TIMING_SUFFIXES = ("_runtime", "_per_second", "_time")
_BEST_FIELDS = ("best_metric", "best_global_step", "best_model_checkpoint")


class _StepCount:
    """The trainer's count of steps, by which it logs and saves, as an object to keep."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, int]:
        return {"global_step": self._trainer.state.global_step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._trainer.state.global_step = state["global_step"]
        self._trainer._globalstep_last_logged = state["global_step"]  # the logged loss is a mean since this step
        self._trainer._initial_global_step = state["global_step"]  # and so is the returned one
        self._trainer._total_loss_scalar = 0.0


class _History:
    """The trainer's log and its best checkpoint, as an object to keep."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        state = self._trainer.state
        best = {name: getattr(state, name) for name in _BEST_FIELDS if hasattr(state, name)}
        return {"best": best, "log": json.dumps(state.log_history, default=str)}

    def load_state_dict(self, kept: dict[str, Any]) -> None:
        self._trainer.state.log_history = json.loads(kept["log"])
        vars(self._trainer.state).update(kept["best"])

        # An interrupted round may have replaced the best checkpoint. Its repetition saves the new one again.
        path = kept["best"]["best_model_checkpoint"]
        if path is not None and not Path(path).is_dir():
            self.forget_best()

    def amend_state(self, kept: dict[str, Any]) -> dict[str, Any]:
        """Forget the best checkpoint, which is in another revision's workspace."""
        return {**kept, "best": dict.fromkeys(kept["best"])}

    def forget_best(self) -> None:
        for name in _BEST_FIELDS:
            if hasattr(self._trainer.state, name):
                setattr(self._trainer.state, name, None)


class _RoundLoader:
    """Stands in for the trainer's loader, whose own count of epochs begins again after a restart.

    Attributes:
        part: the epoch or the steps to train next; None once the study has ended.
        stream: the batches of a trainer that counts steps.
    """

    def __init__(self, loader: Any, stream_length: int | None) -> None:
        self.loader = loader
        self.part: range | None = None
        self.stream = None if stream_length is None else BatchStream(loader, [loader])
        self._stream_length = stream_length

    def __getattr__(self, name: str) -> Any:
        if name in ("loader", "set_epoch", "batch_sampler"):
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __len__(self) -> int:
        return self._stream_length or len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        if self.part is None:
            return iter(())
        if self.stream is not None:
            return iter(self.stream.next_batch, self)  # the callback ends the epoch
        set_epoch(self.loader, self.part.start)
        batches: Iterator[Any] = iter(self.loader)
        return batches


def _require_logits(trainer: Any) -> None:
    """Raise OperatorError unless the trainer's evaluation ends with the logits of one validation set."""
    if trainer.preprocess_logits_for_metrics is not None or trainer.args.batch_eval_metrics:
        raise OperatorError(
            "scores=True needs all logits as they are: remove preprocess_logits_for_metrics and batch_eval_metrics"
        )
    if trainer.eval_dataset is None or isinstance(trainer.eval_dataset, dict):
        raise OperatorError("scores=True needs a trainer with exactly one eval_dataset")


@contextlib.contextmanager
def _collecting_scores(trainer: Any, scores: dict[str, Any]) -> Iterator[None]:
    """Put the logits and labels of an evaluation into ``scores``. The trainer has gathered them from all ranks."""
    evaluation_loop = trainer.evaluation_loop

    def collect(*arguments: Any, **keywords: Any) -> Any:
        keywords["prediction_loss_only"] = False
        output = evaluation_loop(*arguments, **keywords)
        logits = output.predictions
        if isinstance(logits, tuple | list):  # hidden states follow the logits
            logits = logits[0]
        if logits is not None and output.label_ids is not None:
            scores.update(logits=logits, targets=output.label_ids)
        return output

    trainer.evaluation_loop = collect
    try:
        yield
    finally:
        trainer.evaluation_loop = evaluation_loop
    if not scores:
        raise OperatorError("scores=True needs a model that returns logits, and labels in eval_dataset (label_names)")


class HuggingFaceHooks:
    def attach(self, trainer: Any, rounds: TrainerRounds, *, scores: bool) -> None:
        if scores:
            _require_logits(trainer)
        self._has_scores = scores
        self._trainer = trainer
        self._rounds = rounds
        self._resumed_state: dict[str, Any] = {}
        self._ignored_keys = None
        self._steps_per_epoch = 0
        self._last_step = 0
        self._progress = {"has_trained": False, "is_save_due": False}

        # A round begins with the kept state, and with the evaluation of the global model.
        trainer.args.ignore_data_skip = True
        trainer.args.eval_on_start = False
        trainer._load_rng_state = lambda _checkpoint: None

        self._train = trainer.train
        self._create_loader = trainer.get_train_dataloader
        self._plan_training = trainer.set_initial_training_values
        trainer.train = self._train_from_checkpoint
        trainer.get_train_dataloader = self._prepare_training
        trainer.set_initial_training_values = self._plan_open_ended_training

    def _train_from_checkpoint(
        self, resume_from_checkpoint: Any = None, trial: Any = None, ignore_keys_for_eval: Any = None, **keywords: Any
    ) -> Any:
        checkpoint = self._choose_checkpoint(resume_from_checkpoint)
        if checkpoint:
            self._resumed_state = json.loads(Path(checkpoint, "trainer_state.json").read_bytes())
            keywords["resume_from_checkpoint"] = checkpoint

        # A subclass may lack these parameters.
        if trial is not None:
            keywords["trial"] = trial
        if ignore_keys_for_eval is not None:
            keywords["ignore_keys_for_eval"] = ignore_keys_for_eval
        self._ignored_keys = ignore_keys_for_eval
        return self._train(**keywords)

    def _choose_checkpoint(self, requested: Any) -> Any:
        """Return the checkpoint to load, if any. The kept state replaces this study's own, which a kill can damage."""
        output = Path(self._trainer.args.output_dir).resolve()
        is_in_output = requested is True or (bool(requested) and Path(requested).resolve().parent == output)
        if self._rounds.has_kept_state() and is_in_output:
            return None
        if requested is True and output.is_dir():
            return import_module("transformers.trainer_utils").get_last_checkpoint(output)
        return None if requested is True else requested

    def _prepare_training(self) -> Any:
        """Return the trainer's loader. Creating it is the first step of ``train`` that can be overridden."""
        trainer = self._trainer
        args = trainer.args
        if not trainer.is_in_train:
            return self._create_loader()

        stream_length = None
        if args.max_steps > 0:
            self._rounds.plan_steps(range(self._resumed_state.get("global_step", 0), args.max_steps))
            stream_length = args.max_steps * args.gradient_accumulation_steps
        else:
            first_epoch = math.ceil(self._resumed_state.get("epoch") or 0)
            args.num_train_epochs = self._rounds.plan_epochs(range(first_epoch, math.ceil(args.num_train_epochs)))

        for callback in list(trainer.callback_handler.callbacks):
            if isinstance(callback, import_module("transformers").EarlyStoppingCallback):
                trainer.remove_callback(callback)
                self._rounds.disable_early_stopping()
        if self not in trainer.callback_handler.callbacks:
            trainer.add_callback(self)  # as the last callback, it can overrule the others' decisions

        self._loader = _RoundLoader(self._create_loader(), stream_length)
        return self._loader

    def _plan_open_ended_training(self, *arguments: Any, **keywords: Any) -> tuple[Any, ...]:
        """Size the schedule for the study, but let the loop run until the study ends, which may repeat a round."""
        _, self._steps_per_epoch, *others = self._plan_training(*arguments, **keywords)
        return sys.maxsize, self._steps_per_epoch, *others

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        trainer = self._trainer
        history = _History(trainer)
        history.forget_best()  # a checkpoint's best model is not from this study
        trainer_state = {"history": history, "progress": self._progress}

        state.num_train_epochs = self._rounds.end
        if stream := self._loader.stream:
            length = self._pass_length()
            stream.skip(state.global_step * args.gradient_accumulation_steps, length)
            trainer_state["stream"] = stream
            state.num_train_epochs = math.ceil(len(self._loader) / (length or sys.maxsize))

        objects = [trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler, _StepCount(trainer)]
        has_validation_set = trainer.eval_dataset is not None
        pace = 1 if self._rounds.counts_steps else self._steps_per_epoch
        self._rounds.start(
            trainer.model,
            self._evaluate,
            objects,
            trainer_state,
            has_validation_set=has_validation_set,
            scheduler_paces={objects.index(trainer.lr_scheduler): pace},
        )
        self._advance(state, control)

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        self._defer_to_global_model(control)
        if self._loader.stream is None:
            fraction_done = state.epoch % 1 or 1.0  # the trainer has just computed the epoch from its own count
            state.epoch = self._epoch + fraction_done
            return

        stream = self._loader.stream
        state.epoch = stream.passes + stream.position / (self._pass_length() or len(self._loader))
        if state.global_step >= self._last_step:
            control.should_epoch_stop = True

    def on_epoch_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        self._defer_to_global_model(control)
        is_stopped_early = control.should_training_stop and state.global_step < state.max_steps
        if self._loader.part is None or is_stopped_early:
            control.should_training_stop = True
            return

        self._progress["has_trained"] = True
        should_log = control.should_log  # the evaluation's own log entry resets it
        self._advance(state, control)
        control.should_log = should_log

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._rounds.finish()

        trainer = self._trainer
        trainer.remove_callback(self)
        del trainer._load_rng_state
        trainer.train = self._train
        trainer.get_train_dataloader = self._create_loader
        trainer.set_initial_training_values = self._plan_training

    def _advance(self, state: Any, control: Any) -> None:
        """Submit a finished round, and take the next epoch or steps."""
        control.should_training_stop = False
        part = self._rounds.next()
        self._loader.part = part
        if part is None:
            control.should_training_stop = True
            return

        steps_per_number = 1 if self._rounds.counts_steps else self._steps_per_epoch
        state.max_steps = state.global_step + (self._rounds.end - part.start) * steps_per_number
        self._last_step = state.global_step + len(part)
        self._epoch = part.start
        if not self._rounds.counts_steps:
            state.epoch = float(part.start)

    def _defer_to_global_model(self, control: Any) -> None:
        """Postpone an evaluation or a checkpoint, which would be of this site's own model, until the round ends."""
        if control.should_save:
            self._progress["is_save_due"] = True
        control.should_save = False
        control.should_evaluate = False

    def _evaluate(self) -> Mapping[str, Any]:
        """Do with the global model what the trainer does at an evaluation and at a checkpoint."""
        trainer = self._trainer
        args = trainer.args
        has_trained = self._progress["has_trained"]  # alone, the trainer neither selects nor schedules by step 0

        results = {}
        scores: dict[str, Any] = {}
        is_best = False
        if trainer.eval_dataset is not None:
            with _collecting_scores(trainer, scores) if self._has_scores else contextlib.nullcontext():
                results = trainer._evaluate(None, self._ignored_keys, skip_scheduler=not has_trained)
            is_best = has_trained and trainer._determine_best_metric(metrics=results, trial=None)

        saves_best = args.load_best_model_at_end or args.save_strategy == "best"
        if self._progress["is_save_due"] or (is_best and saves_best):
            self._progress["is_save_due"] = False
            trainer._save_checkpoint(trainer.model_wrapped, None)
            trainer.callback_handler.on_save(args, trainer.state, trainer.control)

        if trainer.eval_dataset is None:
            return NO_METRICS
        metrics = {}
        for name, value in results.items():
            if name.startswith(_METRIC_PREFIX) and not name.endswith(_TIMING_SUFFIXES):
                metrics[name.removeprefix(_METRIC_PREFIX)] = value
        return metrics | scores

    def _pass_length(self) -> int | None:
        try:
            return len(self._loader.loader)
        except TypeError:  # a stream
            return None
