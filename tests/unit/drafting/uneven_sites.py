"""Selects a label of a public table, and divides the table among three sites."""

from pathlib import Path

import numpy as np
import pandas as pd

from bench.public_tables import load

SHARES = (0.5, 0.3, 0.2)
TEST_SHARE = 0.25
MIN_CLASS_SHARE = 0.1


def find_label(frame: pd.DataFrame) -> str:
    """Return the last column with two values, of which neither is rare; an empty string if there is none."""
    for name in reversed(frame.columns):
        counts = frame[name].value_counts()
        if len(counts) == 2 and counts.min() >= MIN_CLASS_SHARE * len(frame):
            return name
    return ""


def write_sites(name: str, folder: Path) -> str:
    """Write site0.csv to site2.csv and test.csv, and return the label.

    Most tables are sorted by place, time or person. So the sites get consecutive rows, after noise has been added to
    each row's position.
    """
    frame = load(name)
    label = find_label(frame)
    rng = np.random.default_rng(0)
    positions = np.arange(len(frame))
    ranks = pd.Series(positions + positions.std() * rng.normal(size=len(frame))).rank(pct=True)
    sites = np.searchsorted(np.cumsum(SHARES)[:-1], ranks)
    is_test = rng.random(len(frame)) < TEST_SHARE

    for site in range(len(SHARES)):
        frame[(sites == site) & ~is_test].to_csv(folder / f"site{site}.csv", index=False)
    frame[is_test].dropna(subset=label).to_csv(folder / "test.csv", index=False)
    return label
