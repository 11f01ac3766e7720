"""Matrix operations that give the same bits on every node. Those of BLAS depend on the processor and its threads."""

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
_BLOCK_ROWS = 32


def combine(factors: Floats, rows: Floats) -> Floats:
    """Return ``factors @ rows`` for a vector of factors. The blocks keep the temporary arrays in the CPU's cache."""
    total = np.zeros(rows.shape[1])
    for start in range(0, len(rows), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        terms = factors[block, None] * rows[block]
        total += terms.sum(axis=0)
    return total


def multiply(left: Floats, right: Floats) -> Floats:
    """Return ``left @ right``."""
    right = np.ascontiguousarray(right)
    product = np.empty((len(left), right.shape[1]))
    for index, factors in enumerate(left):
        product[index] = combine(factors, right)
    return product


def solve(matrix: Floats, right: Floats) -> Floats:
    """Return ``inverse(matrix) @ right``, by Cholesky decomposition. Reads only the upper triangle of ``matrix``.

    Raises ValueError unless the matrix is positive definite.
    """
    size = len(matrix)
    rows = np.ascontiguousarray(np.concatenate([matrix, right], axis=1))
    for index in range(size):
        rows[index, index:] -= combine(rows[:index, index], rows[:index, index:])
        pivot = rows[index, index]
        if not pivot > 0:
            raise ValueError("the matrix is not positive definite")
        rows[index, index:] /= np.sqrt(pivot)

    solution = rows[:, size:]
    for index in reversed(range(size)):
        solution[index] -= combine(rows[index, index + 1 : size], solution[index + 1 :])
        solution[index] /= rows[index, index]
    return solution.copy()
