"""The comparison of whole studies of trees."""

import math

import numpy as np
import pandas as pd
import pytest

from bench.trees.runs import StudyRun
from bench.trees.whole_study import summarize


def test_each_loss_covers_only_the_rows_of_its_part() -> None:
    rows = pd.DataFrame({"part": ["training", "validation", "validation", "test"], "is_positive": [1, 1, 0, 0]})
    predictions = {"validation": np.array([0.8, 0.2]), "test": np.array([0.5])}
    figures = summarize(StudyRun(3, 9.0, 6.0, [1_000_000, 3_000_000]), predictions, rows)
    assert figures["validation_loss"] == pytest.approx(-math.log(0.8), abs=1e-4)
    assert figures["test_loss"] == pytest.approx(math.log(2), abs=1e-4)
    assert (figures["total_mb"], figures["busiest_mb"]) == (4.0, 3.0)
