"""Lists a dataset's privacy units, and divides them into the training and the validation set."""

import dataclasses
import hashlib
import importlib.util
import os
from dataclasses import dataclass
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.common.ids import DataName
from appliance.protocol.privacy_unit import PrivacyUnit, find_script_unit
from appliance.protocol.settings import Data
from appliance.system.installation import install_advice
from appliance.trainer.units import arrays, files
from appliance.trainer.units.unit_set import UnitSet

MIN_UNITS = 20
VALIDATION_SHARE = 0.2


@dataclass(frozen=True, slots=True, kw_only=True)
class Units:
    """A dataset's units, as of the time of the listing."""

    unit: PrivacyUnit
    training: UnitSet
    validation: UnitSet

    @property
    def warnings(self) -> list[str]:
        texts = list(dict.fromkeys([*self.training.warnings, *self.validation.warnings]))
        if len(self.training.units) < MIN_UNITS:
            texts.append(
                f"this site has fewer than {MIN_UNITS} training units, one for each {self.unit}, which is too few to "
                "learn from. Check the dataset's path, id and privacy_unit"
            )
        if not self.validation.units:
            texts.append("this site has no validation unit, so evaluate is not called")
        return texts


def require_unit(data: Data, name: DataName) -> PrivacyUnit:
    """Return the dataset's declared unit. Raises OperatorError."""
    unit = find_script_unit(data)
    if unit is None or data.path is None:
        raise OperatorError(
            f"the dataset {name} lacks a path or a privacy unit, whose records a script with train_private gets",
            remedy=f'under [data.{name}] in node.toml, set id = "COLUMN" for persons, or privacy_unit = "row", "file", '
            '"subdirectory" or "index". For simulate and init, give --id or --privacy-unit',
        )
    return unit


def list_units(data: Data, name: DataName) -> Units:
    """Raises OperatorError."""
    unit = require_unit(data, name)
    if data.source == "images" and unit in ("person", "file", "subdirectory"):
        sets = files.list_images(data, unit)
    else:
        paths = [path for path in (data.path, data.held_out) if path is not None]
        if len(set(map(os.path.realpath, paths))) < len(paths):
            raise OperatorError(f"the dataset {name} has the same path and held_out", remedy="remove held_out")
        sets = [_list_path(path, data, unit) for path in paths]

    training, *held_out = [_select_shard(each, data) for each in sets]
    if held_out:
        return Units(unit=unit, training=training, validation=held_out[0])
    return _split(unit, training, data.seed)


def _list_path(path: Path, data: Data, unit: PrivacyUnit) -> UnitSet:
    is_table = unit in ("person", "row") and data.privacy_unit != "index"
    if path.is_file() and unit in ("file", "subdirectory"):
        raise OperatorError(
            f"{path} is one file, but the privacy unit {unit} needs a directory",
            remedy='declare an id or the unit "row" for a table, and "index" for arrays',
        )
    if is_table and path.is_dir() and not any(path.rglob("*.parquet")):
        raise OperatorError(
            f"{path} is a directory, but the privacy unit {unit} needs a table",
            remedy='declare the unit "file" or "subdirectory", or images with a table of labels',
        )

    if data.privacy_unit == "index":
        return arrays.list_arrays(path, data)
    if unit in ("file", "subdirectory"):
        return files.list_files(path, data, unit)

    if importlib.util.find_spec("pyarrow") is None:
        raise OperatorError(f"a table needs pyarrow; {install_advice('pyarrow')}")
    from appliance.trainer.units.table import list_rows  # noqa: PLC0415 - needs PyArrow

    return list_rows(path, data)


def _select_shard(whole: UnitSet, data: Data) -> UnitSet:
    if data.shards == 1:
        return whole
    units = [unit for unit in whole.units if int(_score(unit[0], data.seed, b"shard") * data.shards) == data.shard]
    return dataclasses.replace(whole, units=units)


def _split(unit: PrivacyUnit, whole: UnitSet, seed: int) -> Units:
    training = dataclasses.replace(whole, units=[])
    validation = dataclasses.replace(whole, units=[])
    for key, positions in whole.units:
        chosen = validation if _score(key, seed, b"validation") < VALIDATION_SHARE else training
        chosen.units.append((key, positions))
    return Units(unit=unit, training=training, validation=validation)


def _score(key: bytes, seed: int, purpose: bytes) -> float:
    """Return a number in [0, 1) from a unit's own key, so that adding or removing a unit moves no other."""
    digest = hashlib.blake2b(b"%d:%b" % (seed, key), digest_size=6, person=purpose).digest()
    return int.from_bytes(digest) / 2**48
