"""What LightGBM, and the tools that build on it, read from exported trees."""

import json

import lightgbm
import numpy as np
import pandas as pd
import pytest
import torch

from appliance.aggregation.trees.lightgbm_text import to_lightgbm
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.exported_features import read_features
from appliance.trainer.trees.model import TreeModel
from tests.unit.aggregation.trees.monotone_helpers import CODE_COUNTS, DIRECTIONS, NUMBERS, grown

CATEGORIES = {"town": ["Köln", 'the "Hague"', "東京"], "shop": 39}
OPTIONS = {"label": "y", "model": "trees", "numbers": NUMBERS, "categories": CATEGORIES}


def export(forest, directions=DIRECTIONS):
    return lightgbm.Booster(model_str=to_lightgbm(forest, [*NUMBERS, *CATEGORIES], directions).decode())


def random_rows(seed, count):
    rng = np.random.default_rng(seed)
    numbers = rng.normal(1.5, 3, (count, len(NUMBERS)))
    numbers[rng.random(numbers.shape) < 0.2] = np.nan
    return np.hstack([numbers, rng.integers(CODE_COUNTS, size=(count, 2))]).astype(np.float32)


def splits(booster):
    nodes = [tree["tree_structure"] for tree in booster.dump_model()["tree_info"]]
    while nodes:
        node = nodes.pop()
        if "threshold" in node:
            nodes += [node["left_child"], node["right_child"]]
            yield node


@pytest.mark.slow
@pytest.mark.parametrize("classes", [0, 2])
@pytest.mark.parametrize("seed", range(3))
def test_lightgbm_violates_no_constraint_on_either_side_of_any_edge(classes, seed):
    forest = grown(classes, seed=seed)
    booster = export(forest)
    assert booster.dump_model()["monotone_constraints"] == [1, 0, -1, 0, 0]
    assert booster.params["monotone_constraints"] == [1, 0, -1, 0, 0]

    for feature, sign in DIRECTIONS.items():
        edges = forest.bins[feature, : forest.bin_counts[feature] - 2]
        values = np.sort([*edges, *np.nextafter(edges, np.inf), -3e38, 0, 3e38])
        sweeps = np.repeat(random_rows(seed, 40), len(values), axis=0)
        sweeps[:, feature] = np.tile(values, 40)
        changes = sign * np.diff(booster.predict(sweeps, num_threads=1).reshape(40, -1))
        assert changes.min() == 0
        assert changes.max() > 0


@pytest.mark.slow
def test_categorical_split_lists_its_shorter_side_and_predicts_the_same():
    forest = grown(2, {})
    booster = export(forest, {})
    assert not booster.dump_model()["monotone_constraints"]

    categorical = [split for split in splits(booster) if split["decision_type"] == "=="]
    assert categorical
    for split in categorical:
        codes = [int(code) for code in split["threshold"].split("||")]
        assert len(codes) <= CODE_COUNTS[split["split_feature"] - len(NUMBERS)] / 2

    rows = random_rows(0, 500)
    logits = TreeModel(forest, parse_options(OPTIONS))(torch.from_numpy(rows))[:, 1]
    np.testing.assert_allclose(booster.predict(rows, raw_score=True), logits, atol=1e-6)
    np.testing.assert_allclose(booster.predict(rows, pred_contrib=True).sum(1), logits, atol=1e-6)


def test_threshold_in_float32_is_the_edge_of_its_bin():
    forest = grown(2, {})
    for split in splits(export(forest, {})):
        if split["decision_type"] == "<=" and abs(split["threshold"]) < 1e38:
            assert np.float32(split["threshold"]) in forest.bins[split["split_feature"]]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["category", "str"])
def test_data_frame_of_raw_values_is_rejected_and_read_features_encodes_every_row(dtype, tmp_path):
    towns = ["Köln", " KÖLN", 'the "Hague"', "東京", "unlisted", None]
    frame = pd.DataFrame(np.ones((6, 3)), columns=NUMBERS)
    frame = frame.assign(town=pd.Series(towns, dtype=dtype), shop=pd.Series([*"aaaaa", None], dtype=dtype))

    path = tmp_path / "model.txt"
    path.write_bytes(to_lightgbm(grown(2), [*frame], DIRECTIONS))
    for booster in (lightgbm.Booster(model_file=path), lightgbm.Booster(model_str=path.read_text())):
        with pytest.raises(ValueError, match=r"categorical_feature do not match|dtypes must be"):
            booster.predict(frame)

    task = {"name": "tabular", "options": OPTIONS | {"reader": 2}}
    (tmp_path / "model.txt.json").write_text(json.dumps({"task": task}))
    frame.to_parquet(tmp_path / "rows.parquet")
    rows = read_features(path, tmp_path / "rows.parquet")
    assert rows[:, 3].tolist() == [1, 1, 2, 3, 4, 0]
    untidy = frame.assign(note=[1, "a", None, 2.5, [], b""]).set_index("town")
    np.testing.assert_array_equal(read_features(path, untidy), rows)
    assert len(read_features(path, frame.reindex(range(7)))) == 7
    assert (booster.predict(pd.DataFrame(rows)) == booster.predict(rows)).all()
