"""The validation split assigns each row independently of the others, which the privacy accounting relies on."""

import numpy as np
import pytest

from appliance.trainer.tabular.holdout_split import group_mask, validation_mask

ROWS = 1000


def table(rows: int = ROWS, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Return encoded features, with duplicate rows, and their labels."""
    random = np.random.default_rng(seed)
    features = random.normal(size=(rows, 3)).astype(np.float32)
    features[random.random((rows, 3)) < 0.1] = np.nan
    features[::5] = [1, 2, np.nan]
    return features, random.integers(0, 2, rows).astype(np.uint8)


def test_removing_one_row_does_not_reassign_others() -> None:
    features, labels = table()
    whole = validation_mask(features, labels, 0.2, 0)
    for index in (0, 17, ROWS - 1):
        rest = validation_mask(np.delete(features, index, 0), np.delete(labels, index), 0.2, 0)
        removed = features[index], labels[index], bool(whole[index])
        moved = _validation_rows(features, labels, whole) - _validation_rows(
            np.delete(features, index, 0), np.delete(labels, index), rest
        )
        assert len(moved) <= 1, removed
        assert abs(int(whole.sum()) - int(rest.sum())) <= 1


def _validation_rows(features: np.ndarray, labels: np.ndarray, mask: np.ndarray) -> set[tuple[bytes, int, int]]:
    """Return the set of validation rows; duplicates are numbered."""
    selected = set[tuple[bytes, int, int]]()
    for row, label in zip(features[mask], labels[mask], strict=True):
        number = 0
        while (row.tobytes(), int(label), number) in selected:
            number += 1
        selected.add((row.tobytes(), int(label), number))
    return selected


def test_split_is_independent_of_row_order() -> None:
    features, labels = table()
    order = np.random.default_rng(1).permutation(ROWS)
    assert _validation_rows(features, labels, validation_mask(features, labels, 0.2, 0)) == _validation_rows(
        features[order], labels[order], validation_mask(features[order], labels[order], 0.2, 0)
    )


@pytest.mark.parametrize("fraction", [0.05, 0.2, 0.9])
def test_validation_fraction_holds_per_class_and_for_duplicate_rows(fraction: float) -> None:
    features, labels = table(20_000)
    mask = validation_mask(features, labels, fraction, 0)
    for part in (labels == 0, labels == 1, features[:, 0] == 1):
        assert mask[part].mean() == pytest.approx(fraction, abs=0.02)
    assert (mask != validation_mask(features, labels, fraction, 1)).any(), "another seed gives another split"


def test_both_sets_are_non_empty_with_two_or_three_rows() -> None:
    for seed in range(50):
        for rows in (2, 3):
            features, labels = table(rows, seed)
            assert 0 < validation_mask(features, labels, 0.2, 0).sum() < rows


def test_split_matches_golden_value() -> None:
    features = np.arange(20, dtype=np.float32).reshape(10, 2)
    assert np.flatnonzero(validation_mask(features, np.zeros(10, np.uint8), 0.3, 0)).tolist() == [1, 5, 9]


@pytest.mark.parametrize(
    ("fraction", "seed", "sides"),
    [
        (0.2, 0, "00000000001000001000010000100100001000000010000001"),
        (0.5, 0, "00001001001110111000010010100101001000010011000101"),
        (0.5, 7, "01100111011011001000110001100110110001000010110100"),
        (0.8, 2026, "01111110111110111100110111000111100111101111111111"),
    ],
)
def test_groups_are_on_the_same_side_as_in_release_0_5(fraction: float, seed: int, sides: str) -> None:
    """The code of that release computed ``sides``. A change would validate its models on their training rows."""
    names = [*map(str, range(40)), "", " ", "Zoë", "患者7", "a\0", *("x" * size for size in (116, 117, 118, 245, 1000))]
    mask = group_mask(names, np.arange(len(names)), fraction, seed)
    assert mask.tolist() == [side == "1" for side in sides]
