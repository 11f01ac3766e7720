"""Feature encoding for tables, identical at every site."""

import zlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.options import Options, parse
from appliance.trainer.tabular.table import NumbersError, Table
from appliance.trainer.tabular.value_matching import is_unknown, plain

__all__ = ["Encoder", "Options", "parse", "rows_of", "table_of"]

_FARTHEST = 10.0
"""Standardized values are clipped to this bound, so that a single outlier can't dominate."""


class Encoder(nn.Module):
    """The network's first layer: standardizes numeric features and one-hot encodes categorical ones.

    An input row is float32 [numeric values..., category codes...]. NaN is a missing number, code 0 a missing category.

    Attributes:
        pooled: statistics over all sites (``aggregation.column_statistics``) of the numeric features, their logarithms
            and a regression target. They are part of the model, so no separate file is needed.
        width: the number of output features.
    """

    def __init__(self, options: Options) -> None:
        super().__init__()
        self._numbers = len(options.numbers)
        places: list[int] = []
        codes: list[int] = []
        for place, wanted in enumerate(options.categories.values(), start=self._numbers):
            count = wanted if isinstance(wanted, int) else len(wanted) + 1  # one more for all other values
            places += [place] * count
            codes += range(1, count + 1)
        self.pooled = nn.Buffer(torch.zeros(4, 2 * self._numbers + (not options.classes)))
        self._places = nn.Buffer(torch.tensor(places, dtype=torch.int64), persistent=False)
        self._codes = nn.Buffer(torch.tensor(codes, dtype=torch.float32), persistent=False)
        self.width = 3 * self._numbers + len(places)

    def numbers(self, rows: Tensor) -> Tensor:
        """Return the numeric features and their signed logarithms. For amounts and durations, both are useful."""
        numbers = rows[:, : self._numbers]
        return torch.cat([numbers, numbers.sign() * numbers.abs().log1p()], dim=1)

    @property
    def label(self) -> Tensor:
        """The mean and standard deviation of the regression target."""
        mean, spread = self.pooled[2:, -1]
        return torch.stack([mean, torch.where(spread > 0, spread, 1.0)])

    def forward(self, rows: Tensor) -> Tensor:
        """Return the standardized numeric features, their missing-value indicators, and the one-hot categories."""
        _, _, mean, spread = self.pooled[:, : 2 * self._numbers]
        scaled = (self.numbers(rows) - mean) / torch.where(spread > 0, spread, 1.0)
        missing = torch.isnan(scaled)
        scaled = torch.where(missing, 0.0, scaled.clamp(-_FARTHEST, _FARTHEST))
        chosen = rows[:, self._places] == self._codes
        return torch.cat([scaled, missing[:, : self._numbers].float(), chosen.float()], dim=1)


def table_of(path: Path, options: Options, naming: ColumnMapping | None) -> Table:
    """Read a study's feature columns and label column. Raises OperatorError."""
    if options.classes:
        return Table(path, options.numbers, [options.label, *options.categories], naming)
    try:
        return Table(path, [*options.numbers, options.label], [*options.categories], naming)
    except NumbersError as error:
        if error.name != options.label:
            raise
        advice = "If the labels are classes, the study must list them: classes = [...] in task.options"
        raise OperatorError(f"{error}. {advice}") from None


def rows_of(table: Table, options: Options) -> NDArray[np.float32]:
    """Return a table's feature matrix, in the input format of ``Encoder``."""
    found = np.empty((table.rows, len(options.numbers) + len(options.categories)), np.float32)
    for place, name in enumerate(options.numbers):
        found[:, place] = table.numbers(name)
    for place, (name, wanted) in enumerate(options.categories.items(), start=len(options.numbers)):
        found[:, place] = _codes(*table.texts(name, () if isinstance(wanted, int) else wanted), wanted)
    return found


def _codes(values: Sequence[str], places: NDArray[np.int64], wanted: Sequence[str] | int) -> NDArray[np.float32]:
    """Return each row's category code: 0 if missing, otherwise from 1. Values listed by the study are never missing."""
    if isinstance(wanted, int):
        codes = [0 if is_unknown(value) else 1 + zlib.crc32(value.encode()) % wanted for value in values]
    else:
        known = {plain(value): code for code, value in enumerate(wanted, start=1)}
        codes = [known.get(value, 0 if is_unknown(value) else len(wanted) + 1) for value in values]
    return np.array(codes, np.float32)[places]
