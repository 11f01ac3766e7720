"""Cell suppression in published counts: small cells, and further cells from which a margin would reveal them."""

import heapq
import itertools
from collections.abc import Sequence

from appliance.analysis.statistics.options import MIN_ROWS

SMALL, HIDDEN = f"<{MIN_ROWS}", "hidden"
MERGE = "merge this value with another in task.options.derived"
"""The advice for a rare value. Excluding its rows would let two studies differ by them."""
Shown = int | str
_Position = tuple[int, int]
_Graph = list[dict[int, _Position]]
"""The nodes are a table's rows and then its columns. Each edge is a cell."""
_COST_OF_VISIBLE = 4
_COSTS: dict[Shown, int] = {HIDDEN: 1, SMALL: 20}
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
    graphs = [_possible_changes(values, shown, change) for change in (1, -1)]
    protected = set[_Position]()
    for cell in [(r, c) for r, row in enumerate(shown) for c, each in enumerate(row) if each == SMALL]:
        if cell in protected:
            continue
        if not (cycle := _find_cycle(graphs[0], shown, cell) or _find_cycle(graphs[1], shown, cell)):
            return [*([*[HIDDEN] * len(bottom), margin] for margin in right), last]
        protected.update(cycle)
        for r, c in cycle:
            shown[r][c] = HIDDEN if isinstance(shown[r][c], int) else shown[r][c]
    return shown


def _possible_changes(values: list[list[int]], shown: list[list[Shown]], change: int) -> _Graph:
    """Link a row to a column if their cell can grow by ``change``, and back if it can shrink. Margins are inverted."""
    height, width = len(values), len(values[0])
    graph: _Graph = [{} for _ in range(height + width)]
    for r, c in itertools.product(range(height), range(width)):
        in_margin = r == height - 1, c == width - 1
        if any(in_margin) and isinstance(shown[r][c], int):
            continue
        for source, target, by in ((r, height + c, change), (height + c, r, -change)):
            changed = values[r][c] + (by if in_margin[0] == in_margin[1] else -by)
            if changed >= 0 and (changed < MIN_ROWS) == (values[r][c] < MIN_ROWS):
                graph[source][target] = r, c
    return graph


def _find_cycle(graph: _Graph, shown: list[list[Shown]], cell: _Position) -> list[_Position]:
    """Return the cheapest cycle through ``cell`` (Dijkstra's algorithm); empty if there is none."""
    row, column = cell[0], len(shown) + cell[1]
    queue = [(0, column, [cell])] if column in graph[row] else []
    costs = {column: 0}
    while queue:
        cost, node, path = heapq.heappop(queue)
        if node == row:
            return path
        for target, (r, c) in graph[node].items() if cost == costs[node] else ():
            total = cost + _COSTS.get(shown[r][c], _COST_OF_VISIBLE)
            if total < costs.get(target, total + 1) and (r, c) != cell:
                costs[target] = total
                heapq.heappush(queue, (total, target, [*path, (r, c)]))
    return []
