"""Cell suppression in published counts: small cells, and further cells from which a margin would reveal them."""

import heapq
import itertools
from collections.abc import Sequence

from appliance.common.small_counts import MIN_ROWS

SMALL = f"<{MIN_ROWS}"
HIDDEN = "hidden"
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
    """Suppress the small counts in a list whose sum is published, and enough other counts to protect them.

    The other counts are chosen by position, because a choice by size would reveal a bound on them.
    """
    shown = [show_count(count) for count in counts]
    if SMALL not in shown or sum(counts) < MIN_ROWS:
        return shown

    small = [count for count in counts if count < MIN_ROWS]
    for index in reversed(range(len(counts))):
        if counts[index] >= MIN_ROWS:
            shown[index] = HIDDEN
            # If all suppressed counts are at their minimum, their sum reveals each of them.
            is_above_minimum = any(small) or counts[index] > MIN_ROWS
            if is_above_minimum:
                return shown

    are_all_small = HIDDEN not in shown
    is_below_maximum = min(small) < MIN_ROWS - 1
    if are_all_small and is_below_maximum:
        return shown
    return [HIDDEN] * len(counts)


def suppress_table(counts: list[list[int]]) -> list[list[Shown]]:
    """Suppress a two-way table, and return it with its margins as the last row and the last column.

    Each margin is suppressed on its own, so it looks the same in every table of a study. Then each small cell is put
    on a cycle of suppressed cells, along which one row could move without changing anything that is shown (Cox,
    "Network Models for Complementary Cell Suppression", 1995).
    """
    values = [[*row, sum(row)] for row in counts]
    values.append([sum(column) for column in zip(*values, strict=True)])
    *column_totals, grand_total = values[-1]

    right_margin = suppress_margin([sum(row) for row in counts])
    last_row = [*suppress_margin(column_totals), show_count(grand_total)]
    # A single row or column equals its margin.
    if len(counts) == 1:
        return [last_row, last_row]
    if len(column_totals) == 1:
        return [[margin, margin] for margin in right_margin] + [last_row]

    shown = []
    for row, margin in zip(counts, right_margin, strict=True):
        shown.append([show_count(count) for count in row] + [margin])
    shown.append(last_row)

    is_protected = _protect_small_cells(values, shown)
    if is_protected:
        return shown

    hidden_cells: list[Shown] = [HIDDEN] * len(column_totals)
    return [[*hidden_cells, margin] for margin in right_margin] + [last_row]


def _protect_small_cells(values: list[list[int]], shown: list[list[Shown]]) -> bool:
    """Hide cells of ``shown`` until each small cell is on a suppressed cycle. Return False if a cell has no cycle."""
    increases = _possible_changes(values, shown, change=1)
    decreases = _possible_changes(values, shown, change=-1)

    small_cells = []
    for row, cells in enumerate(shown):
        small_cells += [(row, column) for column, count in enumerate(cells) if count == SMALL]

    protected = set[_Position]()
    for cell in small_cells:
        if cell in protected:
            continue
        cycle = _find_cycle(increases, shown, cell) or _find_cycle(decreases, shown, cell)
        if not cycle:
            return False

        protected.update(cycle)
        for row, column in cycle:
            if isinstance(shown[row][column], int):
                shown[row][column] = HIDDEN
    return True


def _possible_changes(values: list[list[int]], shown: list[list[Shown]], change: int) -> _Graph:
    """Link a row to a column if their cell can grow by ``change``, and the column to the row if it can shrink by it."""
    height = len(values)
    width = len(values[0])
    graph: _Graph = [{} for _ in range(height + width)]
    for row, column in itertools.product(range(height), range(width)):
        in_last_row = row == height - 1
        in_last_column = column == width - 1
        in_margin = in_last_row or in_last_column
        if in_margin and isinstance(shown[row][column], int):
            continue  # a published margin can't change

        # A total moves with its cells instead of compensating for them, so each margin inverts the change.
        cell_change = change
        if in_last_row:
            cell_change = -cell_change
        if in_last_column:
            cell_change = -cell_change

        column_node = height + column
        if _can_change(values[row][column], cell_change):
            graph[row][column_node] = row, column
        if _can_change(values[row][column], -cell_change):
            graph[column_node][row] = row, column
    return graph


def _can_change(count: int, change: int) -> bool:
    """Return whether a small count stays a small count after a change, or a large count stays large."""
    if count < MIN_ROWS:
        return 0 <= count + change < MIN_ROWS
    return count + change >= MIN_ROWS


def _find_cycle(graph: _Graph, shown: list[list[Shown]], cell: _Position) -> list[_Position]:
    """Return the cheapest cycle through ``cell`` (Dijkstra's algorithm); empty if there is no cycle."""
    row_node, cell_column = cell
    column_node = len(shown) + cell_column
    if column_node not in graph[row_node]:
        return []

    # The cell leads from its row to its column, so search for another path back.
    queue = [(0, column_node, [cell])]
    costs = {column_node: 0}
    while queue:
        cost, node, path = heapq.heappop(queue)
        if node == row_node:
            return path
        if cost != costs[node]:
            continue  # a cheaper path to this node was found after this path was queued

        for target, next_cell in graph[node].items():
            row, column = next_cell
            total = cost + _COSTS.get(shown[row][column], _COST_OF_VISIBLE)
            is_cheaper = target not in costs or total < costs[target]
            if is_cheaper and next_cell != cell:
                costs[target] = total
                heapq.heappush(queue, (total, target, [*path, next_cell]))
    return []
