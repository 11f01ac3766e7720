"""Maps a study's column names and values to a site's, as configured in two tables of ``node.toml``."""

from collections.abc import Mapping

from msgspec import UNSET

from appliance.common.settings import Data
from appliance.trainer.tabular.value_matching import plain


class ColumnMapping:
    """The column and value mapping of one dataset. Without a dataset, it is the identity mapping."""

    def __init__(self, data: Data | None = None) -> None:
        columns = {} if data is None or data.columns is UNSET else data.columns
        values = {} if data is None or data.values is UNSET else data.values
        self._columns = {plain(name): own for name, own in columns.items()}
        self._studies = {plain(str(own)): name for name, own in columns.items() if own}
        self._values = {
            plain(name): {plain(own): str(meant) for own, meant in codes.items()} for name, codes in values.items()
        }

    def own(self, column: str) -> str | None:
        """Return this site's name for a study column, or None if node.toml declares the column absent."""
        own = self._columns.get(plain(column), column)
        return str(own) if own else None

    def study(self, own: str) -> str:
        """Return the study's name for a column of this site."""
        return self._studies.get(plain(own), own)

    def values(self, column: str) -> Mapping[str, str]:
        """Return the mapping from this site's normalized codes in a column to the study's values."""
        return self._values.get(plain(column), {})
