"""Makes Lightning's ``ModelCheckpoint``s save global models, under the same names with and without restarts."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

_BEST_FIELDS = ("best_model_score", "best_model_path", "best_k_models", "kth_best_model_path", "kth_value")


class GlobalCheckpoints:
    """The trainer's ``ModelCheckpoint``s, as an object to keep. They save nothing by themselves.

    Their own state dict would be ignored in another directory, and a logger chooses a new one at each start.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.callbacks = find_model_checkpoints(trainer)
        self._intervals = []
        self._save_last = [callback.save_last for callback in self.callbacks]
        self._finished_epochs = 0
        self._replaceable: set[str] = set()
        """The files of an interrupted round. Lightning would give their successors a version's suffix."""

        for callback in self.callbacks:
            counts_epochs = not callback._every_n_train_steps and not callback._train_time_interval
            self._intervals.append(callback.every_n_epochs if counts_epochs else 1)
            callback._every_n_epochs = 0
            callback._every_n_train_steps = 0
            callback._train_time_interval = None
            callback._save_on_train_epoch_end = False
            callback.save_last = False  # older versions save it in every validation, and then skip the best one
            callback.file_exists = functools.partial(self._is_taken, callback.file_exists)

    def save(self, finished_epochs: int) -> None:
        """Save the model, for each callback whose interval has ended since the last call, or is at most a round."""
        for callback, interval, save_last in zip(self.callbacks, self._intervals, self._save_last, strict=True):
            has_ended = interval > 1 and finished_epochs // interval > self._finished_epochs // interval
            if interval == 1 or has_ended:
                callback._every_n_epochs = 1
                callback.save_last = save_last
                callback.on_validation_end(self._trainer, self._trainer.lightning_module)
                callback._every_n_epochs = 0
                callback.save_last = False
        self._finished_epochs = finished_epochs
        self._replaceable = set()

    def state_dict(self) -> dict[str, Any]:
        return {
            "best": [{name: getattr(callback, name) for name in _BEST_FIELDS} for callback in self.callbacks],
            "last": [callback.last_model_path for callback in self.callbacks],
            "files": sorted(self._list_files()),
            "finished_epochs": self._finished_epochs,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._finished_epochs = state["finished_epochs"]
        self._replaceable = self._list_files() - set(state["files"])
        for callback, best, last in zip(self.callbacks, state["best"], state["last"], strict=True):
            callback.last_model_path = last
            callback._last_global_step_saved = 0
            # An interrupted round may have replaced the best checkpoint. Its repetition saves the new one again.
            if not best["best_model_path"] or callback._fs.exists(best["best_model_path"]):
                vars(callback).update(best)

    def amend_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Forget the checkpoints in another revision's workspace."""
        return {**self.state_dict(), "finished_epochs": state["finished_epochs"]}

    def _list_files(self) -> set[str]:
        return {str(path) for each in self.callbacks for path in Path(each.dirpath).rglob(f"*{each.FILE_EXTENSION}")}

    def _is_taken(self, file_exists: Callable[[str, Any], bool], path: str, trainer: Any) -> bool:
        return file_exists(path, trainer) and path not in self._replaceable


def find_model_checkpoints(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.checkpoint_callbacks if has_base(callback, "ModelCheckpoint")]


def has_base(callback: object, name: str) -> bool:
    """Compare by name, because Lightning has two distributions."""
    return any(base.__name__ == name for base in type(callback).__mro__)
