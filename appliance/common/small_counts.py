"""The thresholds for small counts. Stored analyses and lineages are recomputed with them, so they can't change."""

MIN_ROWS = 10
"""The fewest rows or persons of a cohort, of a column's sum, and of a count that an analysis shows."""
MIN_VALUE_ROWS = MIN_ROWS
"""A rarer value is never copied into a draft or a description, because it could identify a person."""
MIN_VALIDATION_SAMPLES = MIN_ROWS
"""A site with fewer validation samples reports no statistics, because they could identify an individual sample.
``privacy.min_validation_samples`` lowers this minimum, and no other."""
MIN_SHARED_SAMPLES = MIN_ROWS
"""A metric that depends on fewer validation samples of one class is not shared by a site's name."""
MIN_BIN_ROWS = MIN_ROWS
"""The fewest rows in a bin of a tree's histogram."""
MAX_INVALID_ROWS = MIN_ROWS
"""The rows with one problem that private training tolerates. Other sites notice a rejected file, so one more invalid
row must not get a valid file rejected."""

MIN_DESCRIBED_ROWS = 20
"""A description derives nothing from the rows of a smaller table."""
MIN_BIN_SAMPLES = 20
"""No bin of a calibration plot has fewer samples."""


def min_shared_rows(rows_per_person: int) -> int:
    """Return the fewest rows that always belong to ``MIN_SHARED_SAMPLES`` persons. 0 stands for one row of each."""
    return (MIN_SHARED_SAMPLES - 1) * max(1, rows_per_person) + 1
