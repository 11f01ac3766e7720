"""The units of NumPy arrays: each index along the first axis, or all indices of one person."""

import functools
import hashlib
import zipfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.site.records import EncodedArray, EncodedRecords
from appliance.trainer.units.persons import LEFT_OUT_WARNING, spell_persons
from appliance.trainer.units.unit_set import Positions, UnitSet, group

Arrays = dict[str, NDArray[Any]]

SINGLE_ARRAY = "data"
"""The name of the array of an .npy file, which must not depend on what a site calls that file."""
_NUMBER_KINDS = "biufcmM"
_TEXT_KINDS = "SU"


def list_arrays(path: Path, data: Data) -> UnitSet:
    """Read an .npz file, an .npy file, or a directory of .npy files. Raises OperatorError."""
    arrays = _load(path)
    _validate(path, arrays)
    read = functools.partial(_read, arrays)
    if not isinstance(data.id, str):
        count = len(next(iter(arrays.values())))
        return UnitSet(units=[(_hash_content(arrays, index), (index,)) for index in range(count)], read=read)

    ids = arrays.get(data.id)
    if ids is None or ids.ndim != 1:
        raise OperatorError(f"{path} has no array {data.id} with one axis, which is declared as the dataset's id")
    persons = spell_persons(_to_texts(ids))
    return UnitSet(units=group(persons), read=read, warnings=[] if all(persons) else [LEFT_OUT_WARNING])


def _load(path: Path) -> Arrays:
    try:
        if path.is_dir():
            return {file.stem: np.load(file, allow_pickle=False) for file in sorted(path.glob("[!.]*.npy"))}
        with path.open("rb") as file:
            loaded = np.load(file, allow_pickle=False)
            if isinstance(loaded, np.ndarray):
                return {SINGLE_ARRAY: loaded}
            return {name: loaded[name] for name in sorted(loaded.files)}
    except OSError as error:
        raise OperatorError(f"{path} can't be read ({error.strerror or error})") from None
    except (ValueError, EOFError, zipfile.BadZipFile, zlib.error):  # their texts may have the shapes
        raise OperatorError(
            f"{path} is damaged, is no NumPy file, or has Python objects",
            remedy="write arrays of numbers or strings with numpy.savez",
        ) from None


def _validate(path: Path, arrays: Arrays) -> None:
    if not arrays:
        raise OperatorError(f"{path} has no arrays", remedy="name an .npz file, or a directory of .npy files")

    first_name, first = next(iter(arrays.items()))
    for name, array in arrays.items():
        is_array = isinstance(array, np.ndarray)  # an archive may hold any file
        is_text = is_array and array.dtype.kind in _TEXT_KINDS and array.ndim == 1
        if not is_text and not (is_array and array.dtype.kind in _NUMBER_KINDS):
            raise OperatorError(f"{path}: {name} is neither an array of numbers nor one string for each index")
        if not array.ndim or len(array) != len(first):
            raise OperatorError(
                f"{path}: the arrays {first_name} and {name} differ in length, or have no axis",
                remedy="keep only arrays with an entry for each index. Anything else, such as a mean, may reveal them",
            )


def _hash_content(arrays: Arrays, index: int) -> bytes:
    hasher = hashlib.blake2b(digest_size=16)
    for array in arrays.values():
        entry = array[index : index + 1]
        if array.dtype.kind in _TEXT_KINDS:  # the padding depends on the longest string
            hasher.update(repr(entry.item()).encode())
        else:
            hasher.update(entry.tobytes())
    return hasher.digest()


def _read(arrays: Arrays, positions: Positions) -> EncodedRecords:
    numbers = {}
    texts = {}
    for name, array in arrays.items():
        part = array[list(positions)]
        if array.dtype.kind in _TEXT_KINDS:
            texts[name] = _to_texts(part)
        else:
            native = part.dtype.newbyteorder("=")
            numbers[name] = EncodedArray.of(part.astype(native, copy=False))
    return EncodedRecords(count=len(positions), numbers=numbers, texts=texts)


def _to_texts(array: NDArray[Any]) -> list[str]:
    texts = []
    for value in array.tolist():
        content = value if isinstance(value, bytes) else str(value).encode(errors="replace")
        texts.append(content.decode(errors="replace"))
    return texts
