"""An analysis plug-in: the Pearson correlations of some columns, over the complete rows of all sites."""

import math

import numpy as np

from p2pfl_node import AnalysisError, ResultTable

MIN_ROWS_PER_COLUMN = 10


def analysis(rows, options):
    names = options["columns"]
    table = np.column_stack([rows.numbers(name) for name in names])
    table = table[~np.isnan(table).any(axis=1)]

    # Count first: every member sees every total, so sums over a few rows must never be requested.
    (count,) = yield [len(table)]
    if count < (needed := MIN_ROWS_PER_COLUMN * len(names)):
        raise AnalysisError(f"the sites have fewer than {needed} complete rows")

    (sums,) = yield [table.sum(axis=0)]
    centered = table - sums / count
    (products,) = yield [centered.T @ centered]

    # On totals, use only + - * / and math.sqrt, which round alike on every machine.
    norms = np.array([math.sqrt(square) for square in products.diagonal()])
    if not norms.all():
        raise AnalysisError(f"{names[norms.argmin()]} is constant")
    columns = {name: products[index] / (norms[index] * norms) for index, name in enumerate(names)}
    return {"correlation": ResultTable({"variable": names, **columns}, title="Pearson's r", rows=count)}
