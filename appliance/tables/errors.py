"""The error for a value of a table. Commands can import it without PyArrow."""

from appliance.common.data_problems import DataError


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
