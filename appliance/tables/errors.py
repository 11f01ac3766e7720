"""The errors for the contents of a table. Commands can import them without PyArrow."""

from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError


class InvalidValueError(DataError):
    """A value can't be read.

    Attributes:
        is_text: whether a numeric column holds words rather than numbers.
        needs_format: whether the remedy is to set ``decimal`` or ``date_format``.
        column: the study's name for the column, if it is numeric.
    """

    def __init__(self, message: str, column: str = "", *, is_text: bool = False, needs_format: bool = False) -> None:
        super().__init__(message)
        self.column = column
        self.is_text = is_text
        self.needs_format = needs_format


class UnlistedValueError(OperatorError):
    """A category has a value that an analysis does not list."""


class SmallCohortError(OperatorError):
    """A study's cohort has too few persons at this site, in all or in one class. ``reason`` has no path or remedy."""

    reason = ""
    lacks_only_class = False


class EmptySetError(OperatorError):
    """A study with a privacy budget has no rows to train or to validate. Only the site itself may learn that."""
