"""A synthetic table with 30 numeric columns and two classes."""

from pathlib import Path

import numpy as np
import pandas as pd

COLUMNS = 30
LABEL = "label"
FEATURES = [f"x{number}" for number in range(COLUMNS)]


def invent_rows(rows: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the features and the labels."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(rows, COLUMNS)).astype(np.float32)
    logits = x[:, 0] * x[:, 1] + np.sin(2 * x[:, 2]) + x[:, 3:] @ (1 / np.arange(1, COLUMNS - 2))
    return x, logits > rng.logistic(size=rows)


def write_sites(rows: int, sites: int, folder: Path) -> list[Path]:
    """Divide the rows evenly among the sites, with the classes 0 and 1. Return each site's file."""
    features, labels = invent_rows(rows)
    frame = pd.DataFrame(features, columns=FEATURES)
    frame[LABEL] = labels.astype(int)
    files = [folder / f"site{number}.csv" for number in range(sites)]
    for number, file in enumerate(files):
        frame.iloc[number::sites].to_csv(file, index=False)
    return files
