"""Analyses for virtual clusters. The sites share this process, so they differ only in their rows."""

import numpy as np

from p2pfl_node import AnalysisError


def moments(rows, options):
    """Three sums, each of which depends on the totals before it."""
    x = rows.numbers("x")
    (n,) = yield [len(x)]
    if n < options.get("min_rows", 0):
        raise AnalysisError("too few rows")
    (total,) = yield [x.sum()]
    squares, signs = yield [((x - total / n) ** 2).sum(), np.array([(x < 0).sum(), -(x > 0).sum()])]
    return {"x": {"n": [n], "mean": [total / n], "variance": [squares / (n - 1)], "sign": [signs.sum()]}}


def wide(rows, options):
    """One large sum, whose negative numbers carry through all their words."""
    x = rows.numbers("x")
    steps = np.arange(options["count"])
    integers, floats = yield [-steps * len(x), -steps * x.sum()]
    is_wrong = (integers != -steps * options["rows"]) | (floats != -steps * options["total"])
    return {"x": {"wrong": [int(is_wrong.sum())]}}


def own_rows(rows, options):
    """Returns a number that only one site has."""
    x = rows.numbers("x")
    yield [len(x)]
    return {"x": {"outliers": [int((x > 1000).sum())]}}
