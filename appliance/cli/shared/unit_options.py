"""The options that declare persons, privacy units and validation sets, as node.toml does for a dataset."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar, get_args

import click
from msgspec.structs import replace

from appliance.protocol.settings import Data, ScriptUnit

UNIT_PARAMETERS = ("person", "privacy_unit", "held_out")
F = TypeVar("F", bound=Callable[..., Any])


def unit_options(command: F) -> F:
    """Add the options of ``UNIT_PARAMETERS`` to a command."""
    person = click.option(
        "--id", "person", metavar="COLUMN", help="The column that identifies a person, or '' if there is none."
    )
    unit = click.option(
        "--privacy-unit",
        type=click.Choice(get_args(ScriptUnit)),
        metavar="UNIT",
        help="What a script with train_private protects: each row of a table, each file or subdirectory, or each index "
        "of arrays. With --id, it protects each person.",
    )
    held_out = click.option(
        "--held-out",
        metavar="PATH",
        type=click.Path(path_type=Path),
        multiple=True,
        help="A site's validation set, like held_out in node.toml. Give it once for each --data.",
    )
    return person(unit(held_out(command)))


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitOptions:
    """The values of --id, --privacy-unit and --held-out."""

    person: str | None = None
    privacy_unit: ScriptUnit | None = None
    held_out: Sequence[Path] = ()

    @classmethod
    def parse(cls, parameters: Mapping[str, Any]) -> "UnitOptions":
        """Group the values that Click passes to a command. Raises UsageError."""
        options = cls(**{name: parameters[name] for name in UNIT_PARAMETERS})
        if options.person and options.privacy_unit not in (None, "index"):
            raise click.UsageError("--id makes each person a unit, so --privacy-unit can only be index, for arrays")
        return options

    def apply(self, datasets: Sequence[Data]) -> list[Data]:
        """Return the datasets with these settings. Raises UsageError."""
        if self.held_out and len(self.held_out) != len(datasets):
            raise click.UsageError("give --held-out once for each --data")

        declared = []
        for number, dataset in enumerate(datasets):
            data = dataset
            if self.person is not None:
                data = replace(data, id=self.person or False)
            if self.privacy_unit:
                data = replace(data, privacy_unit=self.privacy_unit)
            if self.held_out:
                data = replace(data, held_out=self.held_out[number].absolute())
            declared.append(data)
        return declared
