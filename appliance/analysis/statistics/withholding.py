"""Chooses, from counts alone, the subgroups or sites of a table whose values are not summed.

The total of all rows minus the shown groups is a sum over the remaining rows. So if any group is withheld, further
groups are withheld until this remainder has several parts, and would pass the rules for a single group.
``remainders`` protects it from the study's other tables.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from appliance.analysis.statistics.columns import Columns
from appliance.analysis.statistics.differencing import Plan, RowSet
from appliance.common.small_counts import MIN_ROWS

# The reasons are published, so they name no count, and no value of another column.
TOO_FEW_ROWS = "too few rows"
TOO_FEW_FOR_MODEL = "too few rows or events, in all or with some value of a term"
COMPLEMENT = "withheld, so that subtraction does not reveal a small group"
CONFLICT = f"withheld, because its sums would differ from others by fewer than {MIN_ROWS} rows"
NEAR_COMPLEMENT = "withheld, so that subtraction does not reveal the few persons in which other rows differ"
NEAR_EARLIER = (
    f"withheld, because it differs from an earlier study's by fewer than {MIN_ROWS} persons. Their sites can allow "
    "that with study approve --allow-difference"
)


class Groups:
    """The subgroups or sites of one table.

    Attributes:
        reasons: for each withheld group, why it is withheld.
    """

    def __init__(
        self,
        sizes: Mapping[str, int],
        sets: Mapping[str, list[RowSet]],
        is_remainder_safe: Callable[[list[str]], bool],
        *,
        reason: str,
        ungrouped_rows: int = 0,
    ) -> None:
        """Withhold the groups that are too small. ``protect`` must follow before any value is summed.

        Args:
            sizes: the number of rows in each group.
            sets: the rows that each group would sum. A group that is too small has no entry.
            is_remainder_safe: tells whether the rows outside the given groups may be summed.
            reason: why a group has no entry in ``sets``.
            ungrouped_rows: the number of rows that are in no group.
        """
        self._sizes = sizes
        self._sets = sets
        self._is_remainder_safe = is_remainder_safe
        self._ungrouped_rows = ungrouped_rows
        self._hidden: Collection[str] = ()
        self.reasons = {label: reason for label in sizes if label not in sets}

    @property
    def shown(self) -> list[str]:
        return [label for label in self._sizes if label not in self.reasons]

    @property
    def is_partly_shown(self) -> bool:
        return bool(self.reasons and self.shown)

    @property
    def countable(self) -> list[str]:
        """The groups that have enough rows to be counted in more detail."""
        return [label for label, size in self._sizes.items() if size >= MIN_ROWS]

    @property
    def summed_sets(self) -> list[RowSet]:
        return [row_set for label in self.shown for row_set in self._sets[label]]

    def protect(self, hidden: Collection[str]) -> None:
        """If any group is withheld, withhold those whose size is ``hidden``, and enough others to protect them."""
        self._hidden = hidden
        self._protect_withheld()

    def resolve(self, conflict: Sequence[RowSet], reason: str = CONFLICT) -> bool:
        """Withhold the smallest group that is part of a conflict. Return False if no group is."""
        conflicting_sets = set(conflict)
        involved = [label for label in self.shown if conflicting_sets.intersection(self._sets[label])]
        if not involved:
            return False

        self.withhold([self._smallest(involved)], reason)
        return True

    def withhold(self, labels: Collection[str], reason: str) -> None:
        """Withhold those of the groups that this table shows, and enough others to protect them."""
        for label in self.shown:
            if label in labels:
                self._withhold(label, reason)
        self._protect_withheld()

    def exclude(self, reasons: Mapping[str, str]) -> None:
        """Withhold groups for the given reasons, unless they are too small anyway. ``protect`` must follow."""
        for label in self.countable:
            if label in reasons:
                self._withhold(label, reasons[label])

    def _protect_withheld(self) -> None:
        if not self.reasons:
            return

        for label in self.shown:
            if label in self._hidden:
                self._withhold(label, COMPLEMENT)
        while self.shown and not self._are_withheld_protected():
            self._withhold(self._smallest(self.shown), COMPLEMENT)

    def _are_withheld_protected(self) -> bool:
        has_several_parts = len(self.reasons) > 1 or self._ungrouped_rows > 0
        return has_several_parts and self._is_remainder_safe(self.shown)

    def _smallest(self, labels: list[str]) -> str:
        return min(labels, key=self._sizes.__getitem__)

    def _withhold(self, label: str, reason: str) -> None:
        self.reasons[label] = reason
        for row_set in self._sets.get(label, ()):
            row_set.is_withheld = True


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupedPlan(Plan):
    """The plan of a table that can do without any of its groups.

    Attributes:
        by: the category whose values are the groups; None if the groups are the sites.
        rows, rows_by_group: this site's rows of the table, and of each group.
    """

    groups: Groups
    by: str | None
    rows: Columns
    rows_by_group: Mapping[str, Columns]


def divided_reason(cause: str) -> str:
    """Return why groups are withheld whose remainder ``cause``, a part of the study, could divide."""
    return f"withheld, because {cause} could reveal a small group"


def repetition_warning(by: str) -> str:
    return (
        f"A second study that leaves out a withheld value of {by}, or merges it with a shown value, would reveal its "
        "rows to the members."
    )
