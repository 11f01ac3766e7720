"""Property test: a table that pandas, polars or PyArrow writes gives training and prediction the same inputs."""

import datetime
import random
from decimal import Decimal
from unittest import mock

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet
import pytest
import safetensors.torch

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.column_units import describe_undeclared_dates
from appliance.tables.table import Table
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular import predict
from appliance.trainer.tabular.dataset import read_dataset
from appliance.trainer.tabular.task import build_network

pytestmark = pytest.mark.slow

EPOCH, DAY = datetime.datetime(1970, 1, 1), datetime.timedelta(days=1)
TEXTS = ["a", "Zürich", "007", "1.234", "1,5", "$5", 'a "b"', "two\nlines", "NA", " ", "=1+1", "Total", "true"]
COLUMNS = {
    "integer": (pa.int64(), lambda rng: rng.randrange(-(10 ** rng.randrange(1, 12)), 1000), float),
    "small": (pa.uint8(), lambda rng: rng.randrange(3), float),
    "double": (pa.float64(), lambda rng: rng.gauss(0, 10.0 ** rng.randrange(-8, 20)), float),
    "single": (pa.float32(), lambda rng: rng.randrange(8000) / 8, float),
    "decimal": (pa.decimal128(38, 10), lambda rng: Decimal(rng.randrange(3)) / 2, float),
    "boolean": (pa.bool_(), lambda rng: rng.random() < 0.5, float),
    "date": (
        pa.date32(),
        lambda rng: (EPOCH + rng.randrange(-999, 30000) * DAY).date(),
        lambda day: (day - EPOCH.date()).days,
    ),
    "timestamp": (pa.timestamp("us"), lambda rng: EPOCH + rng.random() * 30000 * DAY, lambda at: (at - EPOCH) / DAY),
    "zoned": (pa.timestamp("ms", "Europe/Zurich"), lambda rng: rng.randrange(10**12), lambda at: at / 86_400e3),
    "duration": (pa.duration("us"), lambda rng: rng.uniform(-9, 9) * DAY, lambda duration: duration / DAY),
    "text": (pa.string(), lambda rng: rng.choice(TEXTS), None),
    "dictionary": (pa.dictionary(pa.int32(), pa.string()), lambda rng: rng.choice(TEXTS), None),
    "list": (pa.list_(pa.int8()), lambda rng: [1] * rng.randrange(3), None),
}
"""For each kind of column: its type, a random value, and the number that a value stands for."""
WRITERS = {
    "pandas CSV": lambda table, path: pd.DataFrame(table.to_pandas()).to_csv(path),
    "pandas German CSV": lambda table, path: table.to_pandas().to_csv(path, sep=";", decimal=",", index=False),
    "pandas Parquet": lambda table, path: table.to_pandas().to_parquet(path, index=True),
    "polars CSV": lambda table, path: pl.from_arrow(table).write_csv(path),
    "polars Parquet": lambda table, path: pl.from_arrow(table).write_parquet(path),
    "PyArrow CSV": pyarrow.csv.write_csv,
    "PyArrow Parquet": pyarrow.parquet.write_table,
}


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except OperatorError as error:
        return str(error)


def training_inputs(path, options):
    dataset = read_dataset(path, parse_options(options), ColumnMapping())
    warnings = [note for note in dataset.notes if note.startswith("WARNING")]
    for name in options.get("numbers", ()):
        if Table(path).summary(name).is_dates:  # only training compares sites, whose dates could differ
            [advice] = [warning for warning in warnings if describe_undeclared_dates(name) in warning]
            warnings.remove(advice)
    return dataset.features.tobytes(), warnings


def prediction_inputs(path, options):
    model, lines = safetensors.torch.save(dict(build_network(parse_options(options)).state_dict())), []
    with mock.patch.object(predict, "_forward", wraps=predict._forward) as forward:
        predict.predict(options, model, path, path.with_name("out.csv"), Data("table"), report=lines.append)
    return forward.call_args.args[1].numpy().tobytes(), [line for line in lines if line.startswith("WARNING")]


@pytest.mark.ci_cases("pandas Parquet")
@pytest.mark.parametrize("writer", WRITERS)
def test_training_and_prediction_get_the_written_values_or_the_same_error(tmp_path, writer):
    rng, path = random.Random(writer), tmp_path / "table"
    # Only pandas writes lists to CSV, and durations with their unit.
    kinds = [
        kind for kind in COLUMNS if writer not in {"polars CSV", "PyArrow CSV"} or kind not in {"list", "duration"}
    ]
    for kind in kinds:
        for role in ("numbers", "categories"):
            rows, names = rng.randrange(1, 9), [kind, rng.choice([each for each in kinds if each != kind])]
            values = {
                name: [COLUMNS[name][1](rng) if rng.random() < 0.8 else None for _ in range(rows)] for name in names
            }
            columns = {name: pa.array(values[name], COLUMNS[name][0]) for name in names}
            WRITERS[writer](pa.table(columns | {"y": [rng.random() < 0.5 for _ in range(rows)]}), path)
            used = [kind] if role == "numbers" else {kind: rng.choice([8, [0, 1, "a"]])}
            options = {"label": "y", "classes": [0, 1], "hidden": [], role: used}
            trained = outcome(training_inputs, path, options)
            assert trained == outcome(prediction_inputs, path, options), (values, options)
            if role == "numbers" and (meaning := COLUMNS[kind][2]):
                if isinstance(trained, str):
                    assert (writer, "decimal = " in trained) == ("pandas German CSV", True), trained
                    continue
                expected = [np.nan if value is None else meaning(value) for value in values[kind]]
                np.testing.assert_allclose(np.frombuffer(trained[0], np.float32), expected, rtol=1e-6)
                assert Table(path).summary(kind).missing == values[kind].count(None)
