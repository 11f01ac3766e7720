"""The options that give images a table of labels, as ``labels``, ``columns`` and ``values`` do in node.toml."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import click
from msgspec.structs import replace

from appliance.protocol.settings import Data

LABEL_PARAMETERS = ("label_tables", "label_columns", "label_values")
F = TypeVar("F", bound=Callable[..., Any])


def label_options(command: F) -> F:
    """Add the options of ``LABEL_PARAMETERS`` to a command."""
    tables = click.option(
        "--labels",
        "label_tables",
        metavar="FILE",
        type=click.Path(path_type=Path),
        multiple=True,
        help="A table that lists each image with its class. Give one table, or one for each directory.",
    )
    columns = click.option(
        "--column",
        "label_columns",
        metavar="NAME=COLUMN",
        multiple=True,
        help="Say which column of that table has the file, the class or the group, as in class=diagnosis.",
    )
    values = click.option(
        "--value",
        "label_values",
        metavar="VALUE=CLASS",
        multiple=True,
        help="Map a value in that table to a class, as in mel=malignant. Either side may be empty.",
    )
    return tables(columns(values(command)))


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelOptions:
    """The values of --labels, --column and --value."""

    tables: Sequence[Path]
    columns: Mapping[str, str]
    values: Mapping[str, str]

    @classmethod
    def parse(cls, parameters: Mapping[str, Any]) -> "LabelOptions":
        """Group the values that Click passes to a command. Raises UsageError."""
        options = cls(
            tables=parameters["label_tables"],
            columns=_parse_pairs("--column", parameters["label_columns"]),
            values=_parse_pairs("--value", parameters["label_values"]),
        )
        if not options.tables and (options.columns or options.values):
            raise click.UsageError("--column and --value need --labels FILE")
        return options

    def apply(self, datasets: Sequence[Data]) -> list[Data]:
        """Return the datasets with their tables of labels. Raises UsageError."""
        if not self.tables:
            return list(datasets)
        if any(data.source != "images" for data in datasets):
            raise click.UsageError("--labels needs --data images:DIR")

        if len(self.tables) == 1:
            return [self._with_table(data, self.tables[0]) for data in datasets]
        if len(self.tables) != len(datasets):
            raise click.UsageError("give --labels once, or once for each --data")
        return [self._with_table(data, table) for data, table in zip(datasets, self.tables, strict=True)]

    def _with_table(self, data: Data, table: Path) -> Data:
        data = replace(data, labels=table.absolute())
        if self.columns:
            columns = {name: column or False for name, column in self.columns.items()}
            data = replace(data, columns={**(data.columns or {}), **columns})
        if self.values:
            data = replace(data, values={"class": dict(self.values)})
        return data


def _parse_pairs(option: str, texts: Sequence[str]) -> dict[str, str]:
    pairs = {}
    for text in texts:
        key, separator, value = text.rpartition("=")
        if not separator:
            raise click.BadParameter(f"{text!r} has no equals sign.", param_hint=option)
        pairs[key] = value
    return pairs
