"""An analysis plug-in: the Pearson correlations of some columns, over the complete rows of all sites."""

import math

import numpy as np

from p2pfl_node import AnalysisError, ResultTable

MIN_ROWS_PER_COLUMN = 10


def analysis(rows, options):
    names = options["columns"]
    table = np.column_stack([rows.numbers(name) for name in names])
    has_missing = np.isnan(table).any(axis=1)
    table = table[~has_missing]

    # Count first: every member sees every total, so sums over a few rows must never be requested.
    (count,) = yield [len(table)]
    needed = MIN_ROWS_PER_COLUMN * len(names)
    if count < needed:
        raise AnalysisError(f"the sites have fewer than {needed} complete rows")

    (sums,) = yield [table.sum(axis=0)]
    centered = table - sums / count
    (products,) = yield [centered.T @ centered]

    # On totals, use only + - * / and math.sqrt, which round alike on every machine.
    norms = np.array([math.sqrt(square) for square in products.diagonal()])
    if not norms.all():
        constant = names[norms.argmin()]
        raise AnalysisError(f"{constant} is constant")

    columns = {name: products[index] / (norms[index] * norms) for index, name in enumerate(names)}
    return {"correlation": ResultTable({"variable": names, **columns}, title="Pearson's r", rows=count)}
