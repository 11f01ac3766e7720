"""Maps a study's column names and values to a site's, as configured in two tables of ``node.toml``."""

from collections.abc import Mapping

from msgspec import UNSET

from appliance.common.settings import Data
from appliance.trainer.tabular.value_matching import normalize_value


class ColumnMapping:
    """The column and value mapping of one dataset. Without a dataset, it is the identity mapping."""

    def __init__(self, data: Data | None = None) -> None:
        columns = {} if data is None or data.columns is UNSET else data.columns
        values = {} if data is None or data.values is UNSET else data.values
        self._site_names = {normalize_value(name): local for name, local in columns.items()}
        self._study_names = {normalize_value(str(local)): name for name, local in columns.items() if local}
        self._values = {
            normalize_value(name): {normalize_value(local): str(study_value) for local, study_value in codes.items()}
            for name, codes in values.items()
        }

    def site_name(self, column: str) -> str | None:
        """Return this site's name for a study column, or None if node.toml declares the column absent."""
        local = self._site_names.get(normalize_value(column), column)
        return str(local) if local else None

    def study_name(self, local: str) -> str:
        """Return the study's name for a column of this site."""
        return self._study_names.get(normalize_value(local), local)

    def value_map(self, column: str) -> Mapping[str, str]:
        """Return the mapping from this site's normalized codes in a column to the study's values."""
        return self._values.get(normalize_value(column), {})
