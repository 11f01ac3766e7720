"""How much of a site's table a study can use. The counts are exact, so only the site's operator may see them."""

from collections.abc import Iterator

from msgspec import Struct


class ColumnGaps(Struct, frozen=True, kw_only=True):
    """The numbers of selected rows in which a column is empty, or has a value that the study does not list."""

    name: str
    missing: int
    unlisted: int = 0


class TableUsage(Struct, frozen=True, kw_only=True):
    """The counts of one table.

    Attributes:
        source: the names of the table's files.
        selected: the number of rows that are in the cohort, and have any label, group and time that the study needs.
        absent, gaps: the study's columns that the table lacks, and those that it has.
    """

    source: str
    rows: int
    selected: int
    unlabelled: int = 0
    empty_classes: list[str] = []
    absent: list[str] = []
    gaps: list[ColumnGaps] = []

    def describe(self) -> Iterator[str]:
        yield f"The study selects {self.selected:,} of {self.rows:,} rows in {self.source}."
        if self.absent:
            yield f"Absent columns: {', '.join(self.absent)}."
        if self.unlabelled:
            yield f"Rows without a label: {self.unlabelled:,}."
        if self.empty_classes:
            yield f"Classes without rows: {', '.join(self.empty_classes)}."

        incomplete = [column for column in self.gaps if column.missing or column.unlisted]
        if not incomplete:
            return

        worst = max(incomplete, key=lambda column: column.missing + column.unlisted)
        facts = []
        if worst.missing:
            facts.append(f"is empty in {worst.missing:,}")
        if worst.unlisted:
            facts.append(f"has an unlisted value in {worst.unlisted:,}")
        yield f"The worst column, {worst.name}, {' and '.join(facts)} of the selected rows."
