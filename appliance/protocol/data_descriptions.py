"""The description of a dataset that a site publishes to the other members. It never enters the log."""

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import RemoteError
from appliance.common.ids import DataName, RequestId
from appliance.protocol.base import Message, decode_with

MAX_DESCRIBED_COLUMNS = 2000
MAX_NAME_CHARS = 200
MAX_VALUES = 20
MAX_VALUE_CHARS = 60
MAX_UNITS = 8
MAX_DATASETS = 64
MAX_DESCRIPTIONS_BYTES = 120 * 1024
"""All descriptions of a site, which travel in one small message."""

ColumnType = Literal["number", "date", "category", "identifier", "text", "unknown"]
_Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME_CHARS)]
_Value = Annotated[str, Meta(min_length=1, max_length=MAX_VALUE_CHARS)]


class DescribedColumn(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A column as a study sees it, after the site's mapping of names and values.

    Attributes:
        type: ``unknown`` if the column has too few values or can't be read, or if the dataset has a privacy budget.
        values: the frequent values of a category, or of a number that has only a few whole values, such as 0 and 1.
            Their order says nothing about their frequencies.
        has_other_values: whether at least 10 persons have values besides ``values``; False if none are listed.
        is_group: whether this identifier says which rows belong to one person.
        units: the units to which the site's node.toml converts the column.
    """

    name: _Name
    type: ColumnType
    values: Annotated[tuple[_Value, ...], Meta(max_length=MAX_VALUES)] = ()
    has_other_values: bool = False
    is_group: bool = False
    units: Annotated[tuple[_Value, ...], Meta(max_length=MAX_UNITS)] = ()

    def __post_init__(self) -> None:
        if not all(map(str.isprintable, (self.name, *self.values, *self.units))):
            raise ValueError("a column has unprintable characters")
        if len(set(self.values)) < len(self.values):
            raise ValueError("a column repeats a value")


class DataDescription(Struct, frozen=True, kw_only=True):
    """A site's table, as it was on the day ``published``.

    Attributes:
        published: the date in UTC, as YYYY-MM-DD.
        rows: the row count, rounded down; 0 if the table is too small for any count, and None with a privacy budget.
        has_budget: whether the dataset has a privacy budget, so that nothing was derived from its rows.
    """

    published: Annotated[str, Meta(pattern=r"\A[0-9]{4}-[0-9]{2}-[0-9]{2}\Z")]
    rows: Annotated[int, Meta(ge=0, le=10**12)] | None
    has_budget: bool = False
    columns: Annotated[tuple[DescribedColumn, ...], Meta(min_length=1, max_length=MAX_DESCRIBED_COLUMNS)]

    def __post_init__(self) -> None:
        names = {column.name for column in self.columns}
        if len(names) < len(self.columns):
            raise ValueError("a description repeats a column")


class DescriptionsRequest(Message, frozen=True, tag="DescriptionsRequest"):
    """Asks a member for the descriptions that it publishes."""

    id: RequestId


class DescriptionsReply(Message, frozen=True, tag="DescriptionsReply"):
    """The answer to the request ``id``.

    Attributes:
        content: the result of ``encode_descriptions``; empty if the sender can't read its descriptions.
    """

    id: RequestId
    content: Annotated[bytes, Meta(max_length=MAX_DESCRIPTIONS_BYTES)]


_decoder: msgspec.msgpack.Decoder[dict[DataName, DataDescription]] = msgspec.msgpack.Decoder(
    Annotated[dict[DataName, DataDescription], Meta(max_length=MAX_DATASETS)]
)


def encode_descriptions(descriptions: Mapping[DataName, DataDescription]) -> bytes:
    return msgspec.msgpack.encode(descriptions)


def decode_descriptions(content: bytes) -> dict[DataName, DataDescription]:
    """Decode a peer's descriptions. Raises RemoteError."""
    descriptions = decode_with(_decoder, content)
    if not all(map(str.isprintable, descriptions)):  # the pattern of a name admits a final line break
        raise RemoteError("a dataset's name has unprintable characters")
    return descriptions
