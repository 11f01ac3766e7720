"""Gradient-boosted local models: inference matches LightGBM without needing it, and corrupt models are rejected."""

import sys
import threading
import time
from typing import Any

import lightgbm
import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from appliance.aggregation.serialization import parse, read_layout, serialize
from appliance.common.errors import OperatorError, RemoteError
from appliance.protocol.model_metadata import TensorLayout
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.datasets.sample_datasets import Samples
from appliance.trainer.tabular.boosting import fit_trees, is_available
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.tabular.tree_model import load_trees
from tests.end_to_end.process.waiting import until

NUMERIC_COLUMNS = 5
TINY = np.float32(1e-40)
EDGE_VALUES = [np.nan, 0.0, -0.0, TINY, -TINY, 1e-35, -1e-35, 1e30, -1e30, np.inf, -np.inf]


def rows(count: int, seed: int) -> NDArray[np.float32]:
    """Return numeric columns of varied scale with missing values, and categorical ones of varied cardinality."""
    random = np.random.default_rng(seed)
    numbers = random.normal(size=(count, NUMERIC_COLUMNS)) * [1, 1, 1e-3, 1e30, 1]
    numbers[:, 1] = numbers[:, 1].clip(0, None)  # many zeros
    numbers[:, 4] = numbers[:, 4].round()
    numbers[:, :4][random.random((count, 4)) < 0.1] = np.nan  # the fifth is never missing
    codes = random.integers(0, [3, 20, 400], size=(count, 3))
    return np.hstack([numbers, codes]).astype(np.float32)


def task(classes: int = 2, count: int = 800, seed: int = 0, seen: int | None = None) -> TabularTask:
    """Create a task whose labels depend on values, missingness and categories. Only ``seen`` classes occur."""

    def samples(count: int, seed: int) -> Samples:
        features = rows(count, seed)
        score = (
            np.nan_to_num(features[:, 0], nan=2)
            + (features[:, 1] > 0.5)
            + features[:, 4]
            + features[:, 6] % 3
            + features[:, 7] % 2
        )
        cuts = np.quantile(score, np.linspace(0, 1, (seen or classes) + 1)[1:-1])
        return Samples(torch.from_numpy(features), torch.from_numpy(np.digitize(score, cuts)))

    options = parse_options(
        {
            "label": "label",
            "classes": [f"class {number}" for number in range(classes)],
            "numbers": [f"number {number}" for number in range(NUMERIC_COLUMNS)],
            "categories": {"few": 2, "some": 19, "many": 399},
        }
    )
    return TabularTask(options, samples(count, seed), samples(max(count // 4, 2), seed + 1), 0)


def fit(task: TabularTask, seed: int = 0) -> bytes:
    content = fit_trees(task, seed=seed, threads=1, should_stop=lambda: False)
    assert content is not None
    return content


def probabilities(content: bytes, features: NDArray[np.float32]) -> NDArray[np.float32]:
    with torch.no_grad():
        outputs: NDArray[np.float32] = load_trees(content)(torch.from_numpy(features)).softmax(1).numpy()
    return outputs


@pytest.fixture(scope="module")
def content() -> bytes:
    return fit(task(count=200))


@pytest.mark.slow
@pytest.mark.parametrize("classes", [2, 5])
@pytest.mark.parametrize("seed", range(2))
def test_tree_predictions_match_lightgbm(monkeypatch: pytest.MonkeyPatch, classes: int, seed: int) -> None:
    boosters: list[lightgbm.Booster] = []
    train = lightgbm.train

    def spy(*args: Any, **more: Any) -> lightgbm.Booster:
        boosters.append(train(*args, **more))
        return boosters[0]

    monkeypatch.setattr(lightgbm, "train", spy)
    tabular_task = task(classes, seed=10 * seed)
    content = fit(tabular_task, seed)

    random = np.random.default_rng(seed)
    inputs = rows(2000, seed + 5)
    inputs[:, NUMERIC_COLUMNS:][random.random((2000, 3)) < 0.1] = 4097  # a category unseen in training
    # Probe each split's threshold and the adjacent floats.
    nodes = boosters[0].dump_model()["tree_info"]
    cuts = np.array([end for node in nodes for end in thresholds(node["tree_structure"])], np.float32)
    near = np.concatenate(
        [cuts, np.nextafter(cuts, np.float32(np.inf)), np.nextafter(cuts, np.float32(-np.inf)), EDGE_VALUES]
    )
    odd = random.random((2000, NUMERIC_COLUMNS)) < 0.3
    inputs[:, :NUMERIC_COLUMNS][odd] = random.choice(near.astype(np.float32), odd.sum())

    raw = np.asarray(boosters[0].predict(inputs, raw_score=True)).reshape(len(inputs), -1)
    if classes == 2:
        raw = np.hstack([np.zeros_like(raw), raw])
    logits = raw + np.log(
        (np.bincount(tabular_task.training.targets) + 0.5) / (len(tabular_task.training) + 0.5 * classes)
    )
    expected = np.exp(logits) / np.exp(logits).sum(1, keepdims=True)
    assert len(nodes) > 20 * (1 if classes == 2 else classes)
    assert np.abs(probabilities(content, inputs) - expected).max() < 1e-5


def thresholds(node: dict[str, Any]) -> list[float]:
    if "leaf_value" in node:
        return []
    own = [node["threshold"]] if node["decision_type"] == "<=" and abs(node["threshold"]) < 1e38 else []
    return own + thresholds(node["left_child"]) + thresholds(node["right_child"])


def test_trees_reject_wrong_number_of_features(content: bytes) -> None:
    with pytest.raises(ValueError, match="8 features, got 7"):
        load_trees(content)(torch.zeros(1, 7))


def test_tree_training_is_deterministic_for_seed() -> None:
    tabular_task = task(count=300)
    assert fit(tabular_task, 1) == fit(tabular_task, 1) != fit(tabular_task, 2)


@pytest.mark.release
def test_trees_are_exported_without_lightgbm(monkeypatch: pytest.MonkeyPatch) -> None:
    content = fit(task(5, count=150))
    monkeypatch.setitem(sys.modules, "lightgbm", None)
    module, features = load_trees(content), torch.from_numpy(rows(300, 7))
    program = torch.export.export(module, (features[:2],), dynamic_shapes=({0: torch.export.Dim("batch")},)).module()
    assert torch.equal(program(features), module(features))


@pytest.mark.parametrize(("classes", "count", "seen"), [(2, 10, 2), (2, 1, 1), (2, 300, 1), (5, 300, 1)])
def test_trees_predict_class_prior_with_too_little_data(classes: int, count: int, seen: int) -> None:
    """The prior is smoothed, so no class has probability zero."""
    tabular_task = task(classes, count, seen=seen)
    frequencies = np.bincount(tabular_task.training.targets, minlength=classes) + 0.5
    assert probabilities(fit(tabular_task), rows(5, 1)) == pytest.approx(
        np.tile(frequencies / frequencies.sum(), (5, 1))
    )


@pytest.mark.slow
def test_unseen_class_gets_small_positive_probability() -> None:
    tabular_task = task(4, 600, seen=3)
    content = fit(tabular_task)
    predicted = probabilities(content, tabular_task.held_out.features.numpy())
    assert (predicted.argmax(1) == tabular_task.held_out.targets.numpy()).mean() > 0.6
    assert 1e-5 < predicted[:, 3].min() <= predicted[:, 3].max() < 0.01


@pytest.mark.slow
def test_fit_trees_returns_promptly_when_stopped() -> None:
    tabular_task, before = task(5, 100_000), threading.active_count()
    started = time.monotonic()
    assert fit_trees(tabular_task, seed=0, threads=1, should_stop=lambda: time.monotonic() > started + 0.1) is None
    assert time.monotonic() < started + 1
    until(lambda: threading.active_count() <= before, "LightGBM's thread ends after its current step", within_s=60)


def test_missing_lightgbm_error_names_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    assert is_available()
    monkeypatch.setitem(sys.modules, "lightgbm", None)
    with pytest.raises(OperatorError, match="pip install lightgbm"):
        fit(task(count=20))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("columns", 16),  # twice the number of features
        ("columns", -1),
        ("columns", 0.5),
        ("columns", np.nan),
        ("sets", 1e6),
        ("members", -1),
        ("values", np.nan),
        ("base", np.inf),
        ("width", 3),
    ],
)
def test_tree_model_with_invalid_value_is_rejected(content: bytes, name: str, value: float) -> None:
    arrays = {each: array.copy() for each, array in parse(content, read_layout(content)).items()}
    arrays[name].flat[-1] = value
    with pytest.raises(RemoteError):
        load_trees(serialize(arrays, read_layout(content)))


@pytest.mark.parametrize("name", ["base", "columns", "members", "sets", "thresholds", "values", "width"])
def test_tree_model_with_missing_or_misshapen_tensor_is_rejected(content: bytes, name: str) -> None:
    whole = parse(content, read_layout(content))
    part = whole.pop(name)
    others = [np.concatenate([part, part])[None], np.array(np.nan, np.float32)]
    for arrays in (whole, *({**whole, name: other} for other in others)):
        layout = tuple(TensorLayout(each, "F32", arrays[each].shape) for each in sorted(arrays))
        with pytest.raises(RemoteError):
            load_trees(serialize(arrays, layout))


def test_corrupt_tree_model_is_rejected_or_still_predicts(content: bytes) -> None:
    random = np.random.default_rng(0)
    inputs = torch.from_numpy(rows(10, 0))
    for _ in range(300):
        damaged = bytearray(content)
        damaged[random.integers(len(content))] ^= 1 << int(random.integers(8))
        end = len(content) if random.random() < 0.5 else int(random.integers(len(content)))
        try:
            module = load_trees(bytes(damaged[:end]))
        except RemoteError:
            continue
        assert module(inputs).shape == (10, 2)
