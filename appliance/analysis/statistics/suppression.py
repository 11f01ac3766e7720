"""Cell suppression in published counts: small cells, and further cells from which a margin would reveal them."""

import heapq
from collections.abc import Sequence

from appliance.analysis.statistics.options import MIN_ROWS

SMALL, HIDDEN = f"<{MIN_ROWS}", "hidden"
Shown = int | str
_Position = tuple[int, int]
_COST_OF_HIDDEN, _COST_OF_VISIBLE, _COST_OF_SMALL = 1, 4, 20
"""Small cells are the last choice for protecting each other, because their known sum would be small too."""


def is_few(count: int) -> bool:
    """Return whether a sum over this many rows would disclose too much."""
    return 0 < count < MIN_ROWS


def show_count(count: int) -> Shown:
    return SMALL if count < MIN_ROWS else count


def suppress_margin(counts: Sequence[int]) -> list[Shown]:
    """Suppress counts whose sum is published. The second cell is chosen by position, since a size would bound it."""
    shown = [show_count(count) for count in counts]
    if SMALL not in shown or sum(counts) < MIN_ROWS:
        return shown
    small = [count for count in counts if count < MIN_ROWS]
    for index in reversed(range(len(counts))):
        if counts[index] >= MIN_ROWS:
            shown[index] = HIDDEN
            if any(small) or counts[index] > MIN_ROWS:
                return shown
    is_ambiguous = HIDDEN not in shown and min(small) < MIN_ROWS - 1
    return shown if is_ambiguous else [HIDDEN] * len(counts)


def suppress_table(counts: list[list[int]]) -> list[list[Shown]]:
    """Suppress a two-way table, and return it with its margins as the last row and the last column.

    Each margin is suppressed on its own, so it looks the same in every table of a study. Then each small cell is put
    on a cycle of suppressed cells, along which one row could move without changing anything that is shown (Cox,
    "Network Models for Complementary Cell Suppression", 1995).
    """
    values = [[*row, sum(row)] for row in counts]
    values.append([sum(column) for column in zip(*values, strict=True)])
    right, bottom = suppress_margin([row[-1] for row in values[:-1]]), suppress_margin(values[-1][:-1])
    last: list[Shown] = [*bottom, show_count(values[-1][-1])]
    if len(counts) == 1:
        return [last, last]
    if len(bottom) == 1:
        return [*([cell, cell] for cell in right), last]
    shown = [[*map(show_count, row), margin] for row, margin in zip(counts, right, strict=True)] + [last]
    for cell in [(r, c) for r, row in enumerate(shown) for c, each in enumerate(row) if each == SMALL]:
        if (cycle := _find_cycle(values, shown, cell, 1) or _find_cycle(values, shown, cell, -1)) is None:
            return [*([*[HIDDEN] * len(bottom), margin] for margin in right), last]
        for r, c in cycle:
            shown[r][c] = HIDDEN if isinstance(shown[r][c], int) else shown[r][c]
    return shown


def _find_cycle(
    values: list[list[int]], shown: list[list[Shown]], cell: _Position, change: int
) -> list[_Position] | None:
    """Return the cheapest cells whose changes by 1 or -1 would balance a change of ``cell`` (Dijkstra's algorithm)."""
    sizes = len(values), len(values[0])

    def can_change(r: int, c: int, by: int) -> bool:
        in_margin = r == sizes[0] - 1, c == sizes[1] - 1
        if any(in_margin) and isinstance(shown[r][c], int):
            return False
        changed = values[r][c] + (by if in_margin[0] == in_margin[1] else -by)
        return changed >= 0 and (changed < MIN_ROWS) == (values[r][c] < MIN_ROWS)

    if not can_change(*cell, change):
        return None
    queue: list[tuple[int, int, int, list[_Position]]] = [(0, 1, cell[1], [cell])]
    visited = set()
    while queue:
        cost, axis, index, path = heapq.heappop(queue)
        if (axis, index) == (0, cell[0]):
            return path
        if (axis, index) in visited:
            continue
        visited.add((axis, index))
        for other in range(sizes[1 - axis]):
            r, c = (other, index) if axis else (index, other)
            if (1 - axis, other) not in visited and (r, c) != cell and can_change(r, c, -change if axis else change):
                step = {HIDDEN: _COST_OF_HIDDEN, SMALL: _COST_OF_SMALL}.get(str(shown[r][c]), _COST_OF_VISIBLE)
                heapq.heappush(queue, (cost + step, 1 - axis, other, [*path, (r, c)]))
    return None
