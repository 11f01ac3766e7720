"""The units of one file or directory."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from appliance.site.records import EncodedRecords

Positions = Sequence[int]
"""The rows, indices or files of one unit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitSet:
    """Neither a unit's key nor its records depend on another unit.

    Attributes:
        units: each unit's key, and the positions of its records. Equal rows are two units with one key.
        read: returns the records at some positions. Raises OperatorError.
        warnings: for the site's operator, without any number or value from the data.
    """

    units: list[tuple[bytes, Positions]]
    read: Callable[[Positions], EncodedRecords]
    warnings: list[str] = field(default_factory=list)


def group(keys: Iterable[str]) -> list[tuple[bytes, Positions]]:
    """Return one unit for each key, with the positions that have it. A record with an empty key is left out."""
    positions: dict[str, list[int]] = {}
    for position, key in enumerate(keys):
        if key:
            positions.setdefault(key, []).append(position)
    return [(key.encode(errors="surrogateescape"), members) for key, members in positions.items()]
