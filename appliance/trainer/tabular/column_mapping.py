"""A site's own names for a study's columns and values: two tables in its ``node.toml``."""

from collections.abc import Mapping

from msgspec import UNSET

from appliance.common.settings import Data
from appliance.trainer.tabular.value_matching import plain


class ColumnMapping:
    """The names in one data set. Without a data set, all names are the study's."""

    def __init__(self, data: Data | None = None) -> None:
        columns = {} if data is None or data.columns is UNSET else data.columns
        values = {} if data is None or data.values is UNSET else data.values
        self._columns = {plain(name): own for name, own in columns.items()}
        self._studies = {plain(str(own)): name for name, own in columns.items() if own}
        self._values = {
            plain(name): {plain(own): str(meant) for own, meant in codes.items()} for name, codes in values.items()
        }

    def own(self, column: str) -> str | None:
        """Return this site's name for a study's column; None if node.toml says that the site has no such column."""
        own = self._columns.get(plain(column), column)
        return str(own) if own else None

    def study(self, own: str) -> str:
        """Return the study's name for a column of this site."""
        return self._studies.get(plain(own), own)

    def values(self, column: str) -> Mapping[str, str]:
        """Return the study's values by this site's codes in a column; ``plain`` has been applied to the codes."""
        return self._values.get(plain(column), {})
