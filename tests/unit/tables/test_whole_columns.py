"""The operations on whole columns give what the same operation gives for each cell."""

import datetime
import random

import numpy as np
import pyarrow as pa
import pytest

from appliance.common.errors import OperatorError
from appliance.drafting.descriptions.header import require_header
from appliance.tables.cell_hashes import cell_hashes
from appliance.tables.date_parsing import parse_days
from appliance.tables.number_parsing import NotANumberError
from appliance.tables.table import Table
from appliance.tables.text_bytes import contains, strip, translate

EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


@pytest.mark.parametrize("dtype", [pa.string(), pa.large_string()])
def test_text_operations_respect_slices_and_nulls(dtype):
    rng = random.Random(0)
    for _ in range(200):
        cells = rng.choices(["1,5", " a ", "\N{NO-BREAK SPACE}ü", "", "a b", None], k=12)
        start = rng.randrange(12)
        text = pa.chunked_array([cells[:10], [], cells[10:]], dtype)[start : start + 3]
        cells = text.to_pylist()

        assert contains(text, ",") == ("1,5" in cells)
        assert strip(text).to_pylist() == [cell and cell.strip() for cell in cells]
        assert translate(text, ",", ".").to_pylist() == [cell and cell.replace(",", ".") for cell in cells]


@pytest.mark.parametrize(
    ("notation", "date_format"),
    [
        ("%d.%m.%Y %H:%M:%S", ""),
        ("%d.%m.%Y, %H:%M:%S,%f", ""),
        ("%m/%d/%Y %I:%M %p", ""),
        ("%Y-%m-%dT%H:%M:%S%z", ""),
        ("%d%b%Y:%H:%M:%S", ""),
        ("%d/%m/%y %H:%M", "%d/%m/%y"),
        ("%d/%m/%y %H:%M:%S.%f", "%d/%m/%y %H:%M:%S.%f"),
        ("%d/%m/%y %I:%M %p", "%d/%m/%y %I:%M %p"),
    ],
)
def test_timestamps_equal_those_of_strptime(notation, date_format):
    rng = random.Random(0)
    zone = datetime.timezone(datetime.timedelta(hours=-3.5))
    cells = [datetime.datetime.fromtimestamp(rng.uniform(0, 2e9), zone).strftime(notation) for _ in range(200)]
    cells = [cell.replace(" 0", " ") for cell in cells]
    moments = [datetime.datetime.strptime(cell, notation) for cell in cells]
    moments = [moment.replace(tzinfo=moment.tzinfo or datetime.UTC) for moment in moments]

    days = parse_days(pa.chunked_array([cells, [None]], pa.string()), date_format)
    assert days.to_pylist() == [*((moment - EPOCH) / datetime.timedelta(days=1) for moment in moments), None]
    hashes = cell_hashes(pa.chunked_array([cells]), "", date_format)
    assert np.array_equal(hashes, cell_hashes(pa.chunked_array([moments]), "", ""))


@pytest.mark.parametrize("cell", ["31.02.2024 14:05:09", "17.03.2024 24:05:09"])
def test_invalid_timestamp_is_quoted_whole(cell):
    with pytest.raises(NotANumberError, match=cell) as error:
        parse_days(pa.chunked_array([["17.03.2024 01:00:00", "17.03.2024 02:00:00", cell]]), "")
    assert error.value.row == 2


def test_plain_column_beside_dates_settles_another_columns_mark(tmp_path):
    file = tmp_path / "t.csv"
    file.write_text('day,rate,amount\n2024-03-17,1.5,"1,234"\n2024-03-18,2.5,"2,000"\n')
    assert Table(file, ["day", "rate", "amount"], ()).numeric_column("amount").tolist() == [1234, 2000]


def test_long_categories_keep_their_values_without_those_of_a_total(tmp_path):
    answers = ["neither agree nor disagree", "strongly disagree", ""] * 20
    lines = [f"{answer},{row}" for row, answer in enumerate(answers)]
    file = tmp_path / "t.csv"
    file.write_text("\n".join(["answer,amount", *lines, f"Total,{sum(range(60))}"]))

    values, indices = Table(file, ["amount"], ["answer"]).categorical_column("answer")
    assert values == answers[:3]
    assert [values[index] for index in indices] == answers


def test_missing_header_is_noticed_if_its_values_recur_late(tmp_path):
    file = tmp_path / "t.csv"
    file.write_text("".join(f"Town {row % 3000},Diagnosis {row % 3001}\n" for row in range(7000)))
    with pytest.raises(OperatorError, match="--has-header"):
        require_header(Table(file))
