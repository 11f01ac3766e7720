"""Fits gradient-boosted trees with LightGBM. Inference (``tree_model``) does not need LightGBM."""

import importlib.util
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from threading import Event
from typing import Any

import numpy as np

from appliance.common.errors import OperatorError
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.tabular.tree_model import DEPTH, packed

_MOST_ROUNDS = 300
_MOST_TREES = 3000
"""Limit on the total number of trees. Each boosting round adds one per class."""
_PATIENCE = 10
"""Early stopping: the number of boosting rounds without improvement in validation loss."""
_FEWEST = 10
_LISTEN_S = 0.05
_CURE = "install LightGBM with: pip install 'p2pfl-node[trees]'"


def is_available() -> bool:
    """Return whether LightGBM is installed."""
    return importlib.util.find_spec("lightgbm") is not None


def grow(task: TabularTask, *, seed: int, threads: int, heard: Callable[[], bool]) -> bytes | None:
    """Fit trees with early stopping on the validation set, and return them serialized for ``tree_model.load_trees``.

    Accepts any training set. An absent class gets a pseudo-count of 0.5. If nothing can be learned, as from ten samples
    or a single class, the model predicts this site's class frequencies.

    Args:
        threads: the number of LightGBM threads.
        should_stop: polled every 0.05 s; if it returns True, this returns None immediately. LightGBM finishes its
            current iteration in the background, which takes a few seconds for a million samples.

    Raises:
        OperatorError: LightGBM is not installed, or can't be loaded.
    """
    stop = Event()
    pool = ThreadPoolExecutor(1, "trees")
    try:
        growing = pool.submit(_grow, task, seed, threads, stop)
        while not wait([growing], _LISTEN_S).done:
            if heard():
                return None
        return growing.result()
    finally:
        stop.set()
        pool.shutdown(wait=False)


def _grow(task: TabularTask, seed: int, threads: int, stop: Event) -> bytes:
    try:
        import lightgbm  # noqa: PLC0415 - optional, and takes a second
    except ImportError:
        raise OperatorError(f"trees need LightGBM, which is not installed: {_CURE}") from None
    except OSError as error:  # libgomp, a system library, is missing
        raise OperatorError(f"LightGBM can't be loaded ({error}); install the system package libgomp") from None

    def listen(_: object) -> None:
        if stop.is_set():
            raise InterruptedError

    features, targets = task.training.features.numpy(), task.training.targets.numpy()
    shares = (np.bincount(targets, minlength=task.classes) + 0.5) / (len(targets) + 0.5 * task.classes)
    base = np.log(shares)
    if len(targets) < 2 * _FEWEST:
        return packed({"tree_info": []}, base, features.shape[1])
    settings: dict[str, Any] = {
        "objective": "binary" if task.classes == 2 else "multiclass",
        "num_class": 1 if task.classes == 2 else task.classes,
        "learning_rate": 0.07,
        "num_leaves": 7 if len(targets) < 2000 else 15,
        "max_depth": DEPTH,
        "min_data_in_leaf": _FEWEST,
        "min_data_per_group": 10,
        "lambda_l2": 1.0,
        # Subsample rows per tree and columns per split. This helps most on datasets of about a hundred rows.
        "bagging_fraction": 0.7,
        "bagging_freq": 1,
        "feature_fraction_bynode": 0.5,
        "seed": seed,
        "num_threads": threads,
        "deterministic": True,
        "force_row_wise": True,  # otherwise LightGBM chooses by timing both layouts
        "verbosity": -1,
    }

    def rows(features: Any, targets: Any, reference: Any = None) -> Any:
        start = base[1] - base[0] if task.classes == 2 else base
        return lightgbm.Dataset(
            features,
            targets,
            reference=reference,
            init_score=np.full((len(targets), *start.shape), start),
            categorical_feature=list(range(task.numbers, features.shape[1])),
            params=settings,
        )

    training = rows(features, targets)
    judged = rows(task.held_out.features.numpy(), task.held_out.targets.numpy(), training)
    enough = lightgbm.early_stopping(_PATIENCE, verbose=False)
    rounds = min(_MOST_ROUNDS, _MOST_TREES // task.classes)
    grown = lightgbm.train(settings, training, rounds, valid_sets=[judged], callbacks=[listen, enough])
    return packed(grown.dump_model(), base, features.shape[1])
