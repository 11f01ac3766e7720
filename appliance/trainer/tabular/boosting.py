"""Gradient boosted trees on a table's rows: LightGBM grows them, and is not needed to use them."""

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
"""The most trees. Each boosting round grows one for each class."""
_PATIENCE = 10
"""Boosting rounds without a better loss on the held-out rows, after which growing ends."""
_FEWEST = 10
"""The fewest rows in a leaf."""
_LISTEN_S = 0.05
_CURE = "install LightGBM with: pip install 'p2pfl-node[trees]'"


def is_available() -> bool:
    """Return whether LightGBM is installed."""
    return importlib.util.find_spec("lightgbm") is not None


def grow(task: TabularTask, *, seed: int, threads: int, heard: Callable[[], bool]) -> bytes | None:
    """Return trees for ``forest.trees_in``, as many as are best on the held-out rows.

    Works with any rows. A class without rows gets the probability of half a row. If nothing can be learned, as from ten
    rows or a single class, every answer is the frequency of each class at this site.

    Args:
        threads: how many threads LightGBM uses.
        heard: is called every 0.05 s; if it returns True, return None at once. LightGBM's current step ends in the
            background: with a million rows, within some seconds.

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
    except OSError as error:  # libgomp is missing, which the system has to provide
        raise OperatorError(f"LightGBM can't be loaded ({error}); install the system's package libgomp") from None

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
        # Each tree uses some of the rows, each split some of the columns. With about a hundred rows, that helps most.
        "bagging_fraction": 0.7,
        "bagging_freq": 1,
        "feature_fraction_bynode": 0.5,
        "seed": seed,
        "num_threads": threads,
        "deterministic": True,
        "force_row_wise": True,  # otherwise LightGBM measures what is faster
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
