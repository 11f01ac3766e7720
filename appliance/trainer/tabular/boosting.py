"""Fits gradient-boosted trees with LightGBM. Inference (``tree_model``) does not need LightGBM."""

import importlib.util
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from threading import Event

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.protocol.tree_settings import Directions
from appliance.system.installation import install_advice
from appliance.trainer.personalization.study_loss import StudyLoss
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.tabular.tree_model import MAX_DEPTH, serialize_trees
from appliance.trainer.task import Samples

_MAX_ROUNDS = 300
_MAX_TREES = 3000
"""Limit on the total number of trees. Each boosting round adds one per class."""
_PATIENCE = 10
"""Early stopping: the number of boosting rounds without improvement in validation loss."""
_MIN_SAMPLES_LEAF = 10
_MIN_PROBABILITY = 1e-15
_PSEUDO_COUNT = 0.5
_POLL_INTERVAL_S = 0.05


def is_available() -> bool:
    """Return whether LightGBM is installed."""
    return importlib.util.find_spec("lightgbm") is not None


def fit_trees(
    task: TabularTask,
    *,
    seed: int,
    threads: int,
    should_stop: Callable[[], bool],
    on_round: Callable[[Tensor], None] = lambda _: None,
    directions: Directions | None = None,
) -> bytes | None:
    """Fit trees with early stopping on the validation set, and return them serialized for ``tree_model.load_trees``.

    Training and early stopping use the study's class weights.

    Accepts any training set. An absent class gets a pseudo-count of 0.5. If nothing can be learned, as from ten samples
    or a single class, the model predicts this site's weighted class frequencies.

    Args:
        threads: the number of LightGBM threads.
        should_stop: polled every 0.05 s; if it returns True, this returns None immediately. LightGBM finishes its
            current iteration in the background, which takes a few seconds for a million samples.
        on_round: called in another thread after each boosting round, with the logits of the validation set.
        directions: the study's monotone constraints. An ensemble keeps them only if both of its models do.

    Raises:
        OperatorError: LightGBM is not installed, or can't be loaded.
    """
    stop = Event()
    pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="trees")
    try:
        future = pool.submit(_fit, task, seed, threads, stop, on_round=on_round, directions=directions or {})
        while not wait([future], timeout=_POLL_INTERVAL_S).done:
            if should_stop():
                return None
        return future.result()
    finally:
        stop.set()
        pool.shutdown(wait=False)


def _fit(
    task: TabularTask,
    seed: int,
    threads: int,
    stop: Event,
    *,
    on_round: Callable[[Tensor], None],
    directions: Directions,
) -> bytes:
    try:
        import lightgbm  # noqa: PLC0415 - optional, and takes a second
    except ImportError:
        raise OperatorError(f"trees need LightGBM, which is not installed; {install_advice('lightgbm')}") from None
    except OSError as error:  # libgomp, a system library, is missing
        raise OperatorError(
            f"LightGBM can't be loaded ({error})", remedy="install the system package libgomp"
        ) from None

    width = task.training.features.shape[1]
    targets = task.training.targets.numpy()
    loss = StudyLoss(task)
    class_weights = loss.class_weights.double().numpy()
    class_weights /= class_weights[targets].mean()  # so that the regularization keeps its strength

    class_counts = np.bincount(targets, minlength=task.classes)
    priors = class_weights * (class_counts + _PSEUDO_COUNT)
    base_logits = np.log(priors / priors.sum())
    if len(targets) < 2 * _MIN_SAMPLES_LEAF:
        return serialize_trees({"tree_info": []}, base_logits, width)

    params = _lightgbm_params(classes=task.classes, num_samples=len(targets), seed=seed, threads=threads)
    if directions:
        params["monotone_constraints"] = [directions.get(feature, 0) for feature in range(width)]

    is_binary = task.classes == 2
    init_score = base_logits
    if is_binary:
        init_score = base_logits[1] - base_logits[0]  # the log odds of the second class

    def make_dataset(samples: Samples, reference: "lightgbm.Dataset | None" = None) -> "lightgbm.Dataset":
        labels = samples.targets.numpy()
        return lightgbm.Dataset(
            samples.features.numpy(),
            labels,
            reference=reference,
            weight=class_weights[labels],
            init_score=np.full((len(labels), *init_score.shape), init_score),
            categorical_feature=list(range(task.num_numeric, width)),
            params=params,
        )

    def validation_loss(probabilities: NDArray[np.float64], _: object) -> tuple[str, float, bool]:
        """Return a LightGBM metric: its name, its value, and whether higher is better."""
        if is_binary:
            probabilities = np.column_stack([1 - probabilities, probabilities])
        log_probabilities = np.log(probabilities.clip(min=_MIN_PROBABILITY))
        logits = torch.from_numpy(log_probabilities).float().contiguous()
        on_round(logits)
        return "loss", loss(logits, task.held_out.targets), False

    def check_stop(_: object) -> None:
        if stop.is_set():
            raise InterruptedError

    training = make_dataset(task.training)
    validation = make_dataset(task.held_out, reference=training)
    early_stopping = lightgbm.early_stopping(_PATIENCE, verbose=False)
    rounds = min(_MAX_ROUNDS, _MAX_TREES // task.classes)
    booster = lightgbm.train(
        params,
        training,
        num_boost_round=rounds,
        valid_sets=[validation],
        feval=validation_loss,
        callbacks=[check_stop, early_stopping],
    )
    return serialize_trees(booster.dump_model(), base_logits, width)


def _lightgbm_params(*, classes: int, num_samples: int, seed: int, threads: int) -> dict[str, object]:
    is_binary = classes == 2
    return {
        "objective": "binary" if is_binary else "multiclass",
        "num_class": 1 if is_binary else classes,
        "metric": "None",
        "learning_rate": 0.07,
        "num_leaves": 7 if num_samples < 2000 else 15,
        "max_depth": MAX_DEPTH,
        "min_data_in_leaf": _MIN_SAMPLES_LEAF,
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
