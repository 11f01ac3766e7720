"""The records of one privacy unit, as a script gets them."""

from typing import Any

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from appliance.common.errors import OperatorError

_MAX_SHOWN_NAMES = 20


class File(Struct, frozen=True):
    """One file of a privacy unit.

    Attributes:
        name: Its path in the dataset's directory, such as ``patient7/scan.png``.
        content: Its bytes. Read them with ``io.BytesIO(file.content)``.
        label: Its class if the dataset's source is ``images``, and otherwise an empty string.
    """

    name: str
    content: bytes
    label: str = ""


class EncodedArray(Struct, frozen=True, array_like=True):
    dtype: str
    shape: tuple[int, ...]
    content: bytes

    @classmethod
    def of(cls, array: NDArray[Any]) -> "EncodedArray":
        return cls(dtype=array.dtype.str, shape=array.shape, content=array.tobytes())


class EncodedRecords(Struct, frozen=True, omit_defaults=True):
    """A unit's records on the socket. Nothing in them depends on another unit.

    Attributes:
        count: the number of records.
        invalid: the columns in which one of these records has a value that is not a number.
        problem: why the unit can't be read; empty if it can.
    """

    count: int = 0
    numbers: dict[str, EncodedArray] = {}
    texts: dict[str, list[str]] = {}
    files: list[File] = []
    invalid: list[str] = []
    problem: str = ""

    def estimate_bytes(self) -> int:
        size = sum(len(array.content) for array in self.numbers.values())
        size += sum(len(file.content) for file in self.files)
        for texts in self.texts.values():
            size += sum(map(len, texts))
        return size


class Records:
    """The records of one privacy unit: its rows of a table, its entries of arrays, or its files.

    ```python
    ages = records["age"]  # a NumPy array with an entry for each record
    wards = records.text("ward")
    images = [Image.open(io.BytesIO(file.content)) for file in records.files]
    ```

    ``len(records)`` is the number of records, which is 1 if the unit is a row, an index or a file. ``records[name]``
    is a table's column as float64, with NaN for a missing value, or a part of an array with the dtype of its file.
    See docs/reference/private-scripts.md#records.
    """

    def __init__(self, encoded: EncodedRecords) -> None:
        self._encoded = encoded

    def __len__(self) -> int:
        return self._readable().count

    def __contains__(self, name: str) -> bool:
        encoded = self._readable()
        return _find([*encoded.numbers, *encoded.texts], name) is not None

    def __getitem__(self, name: str) -> NDArray[Any]:
        encoded = self._readable()
        key = _find(encoded.numbers, name)
        if key is None:
            raise self._missing(name, "numbers", encoded.numbers)
        if key in encoded.invalid:
            raise OperatorError(
                f"the column {name} has a value that is not a number, or is ambiguous like 1,174",
                remedy="read it with records.text, or set values, decimal or date_format for the dataset in node.toml",
            )

        array = encoded.numbers[key]
        return np.frombuffer(bytearray(array.content), array.dtype).reshape(array.shape)

    def text(self, name: str) -> list[str]:
        """Return a table's column, or an array of strings, with an entry for each record.

        Args:
            name: The name of the column or of the array.

        Raises:
            OperatorError: The records have no text of this name.
        """
        texts = self._readable().texts
        key = _find(texts, name)
        if key is None:
            raise self._missing(name, "text", texts)
        return list(texts[key])

    @property
    def files(self) -> list[File]:
        """The unit's files, sorted by name."""
        files = self._readable().files
        if not files:
            raise OperatorError("the records are not files", remedy="read them with records[name] or records.text")
        return list(files)

    def _readable(self) -> EncodedRecords:
        if self._encoded.problem:
            raise OperatorError(self._encoded.problem)
        return self._encoded

    def _missing(self, name: object, kind: str, present: dict[str, Any]) -> OperatorError:
        if self._encoded.files:
            return OperatorError(f"the records are files, which have no {name!r}", remedy="read records.files")
        names = ", ".join(list(present)[:_MAX_SHOWN_NAMES]) or "none"
        return OperatorError(f"the records have no {kind} named {name!r}; those that they have are: {names}")


def _find(names: dict[str, Any] | list[str], name: object) -> str | None:
    """Return the name, or else the one that differs only in case, as for a study's columns."""
    if not isinstance(name, str):
        return None
    if name in names:
        return name
    return next((each for each in names if each.casefold() == name.casefold()), None)
