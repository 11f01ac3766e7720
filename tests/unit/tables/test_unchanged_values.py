"""The reader changes no value: one table gives one result in every format."""

import tracemalloc
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
import xlsxwriter
from hypothesis import given, settings
from hypothesis import strategies as st

from appliance.analysis.run import run_locally
from appliance.analysis.statistics.analysis import statistics
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.read_mode import ReadMode
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.analysis_rows import TableRows
from appliance.trainer.tabular.feature_encoder import feature_matrix, read_table

TYPES = {
    **dict.fromkeys((pa.int8(), pa.uint8(), pa.int16(), pa.uint32(), pa.int64()), (0, 127)),
    pa.float16(): (1, 999),
    pa.float32(): (4, 999_999),
    pa.float64(): (6, 10**14),
    pa.decimal128(20, 6): (6, 10**14),
}
"""The decimals and the largest digits that each type holds."""


def write_workbook(path, rows, edit=lambda sheet: None, cover=False):
    with xlsxwriter.Workbook(path) as book:
        if cover:
            book.add_worksheet("Cover").write_column(0, 0, ["Registry", "Export"])
        sheet = book.add_worksheet("Data")
        for number, row in enumerate(rows):
            sheet.write_row(number, 0, row)
        edit(sheet)
    return path


def rows_of(path, **settings):
    return TableRows(Data("table", path, **settings))


@pytest.mark.release
@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.sampled_from([*TYPES]), st.integers(0, 2**32))
def test_csv_parquet_and_workbook_give_the_same_result(tmp_path_factory, dtype, seed):
    folder, random, (decimals, largest) = tmp_path_factory.mktemp("formats"), np.random.default_rng(seed), TYPES[dtype]
    values = [Decimal(int(each)).scaleb(-decimals) for each in random.choice(random.integers(1, largest, 4), 120)]
    events, distinct = random.integers(2, size=120).tolist(), sorted({*map(float, values)})
    (folder / "t.csv").write_text(
        "t,e,code\n" + "".join(f"{t:f},{e},{t:f}\n" for t, e in zip(values, events, strict=True))
    )
    typed = pa.array(values if pa.types.is_decimal(dtype) else np.array(values, float)).cast(dtype, safe=False)
    pyarrow.parquet.write_table(pa.table({"t": typed, "e": events, "code": typed}), folder / "t.parquet")
    write_workbook(
        folder / "t.xlsx", [["t", "e", "code"], *([float(t), e, float(t)] for t, e in zip(values, events, strict=True))]
    )
    curve = {
        "method": "survival",
        "time": "t",
        "event": "e",
        "step": distinct[-1] / 7,
        "until": distinct[-1],
        "times": distinct,
    }
    options = {
        "numbers": ["t"],
        "categories": {"e": [0, 1], "code": distinct},
        "analyses": [{"method": "summary"}, curve],
    }
    results = [run_locally(statistics, options, {"a": rows_of(path)}) for path in sorted(folder.iterdir())]
    assert results[0] == results[1] == results[2]
    assert not results[0][1]


def features(path, mode=ReadMode.INFERRED, **options):
    parsed = parse_options({"label": "y", "classes": [0, 1], **options})
    table = read_table(path, parsed, ColumnMapping(), mode)
    return feature_matrix(table, parsed)[:, 0].tolist(), table.warnings


def test_values_that_are_listed_in_several_cases_stay_apart(tmp_path):
    (path := tmp_path / "t.csv").write_text("gene,y\nAA,0\nAa,1\naa,0\nUnknown,1\n")
    listed = ["AA", "Aa", "aa", "unknown"]
    assert features(path, categories={"gene": listed})[0] == [1, 2, 3, 4]
    assert rows_of(path).categories("gene", listed).tolist() == [0, 1, 2, 3]
    assert rows_of(path, values={"gene": {"AA": 0, "Aa": 1, "aa": 2, "unknown": 3}}).numbers("gene").tolist() == [
        0,
        1,
        2,
        3,
    ]
    with pytest.raises(OperatorError, match="'Aa'"):
        rows_of(path).categories("gene", ["AA", "aa", "unknown"])
    assert (rows := rows_of(path)).categories("gene", ["aa", "unknown"]).tolist() == [0, 0, 0, 1]
    assert "AA and Aa and aa" in rows.warnings[0]


@pytest.mark.parametrize("mode", [ReadMode.INFERRED, ReadMode.PRIVATE_STRICT])
@pytest.mark.parametrize("stored", [{}, {"reader": 2}])
def test_trailing_plus_is_no_number(tmp_path, mode, stored):
    (path := tmp_path / "t.csv").write_text("n,y\n1,0\n2+,1\n+3,0\n1e+1,1\n")
    with pytest.raises(OperatorError, match=r"not a number: '2\+'"):
        features(path, mode, numbers=["n"], **stored)


def test_cells_merged_down_a_column_are_filled_unless_rows_must_be_read_alone(tmp_path):
    def merge(sheet):
        sheet.merge_range("A2:A4", 7)
        sheet.merge_range("A5:A6", 8)

    path = write_workbook(tmp_path / "t.xlsx", [["dose", "y"], *([None, row % 2] for row in range(5))], merge)
    assert features(path, numbers=["dose"]) == ([7, 7, 7, 8, 8], [])
    values, warnings = features(path, ReadMode.PRIVATE, numbers=["dose"])
    assert np.isnan(values).sum() == 3
    assert "A2:A4" in warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize("stray", ["T1048576", "XFD1048576", "XFD500"])
def test_stray_cell_is_named_and_costs_no_memory(tmp_path, stray):
    table = [["x", "y"], *([row, "a"] for row in range(100)), [], ["many", "b"]]
    path = write_workbook(tmp_path / "t.xlsx", table, lambda sheet: sheet.write(stray, " "))
    tracemalloc.start()
    rows, (_, peak) = rows_of(path), tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (rows.count, peak < 2e7, stray in rows.warnings[0]) == (101, True, True)
    with pytest.raises(OperatorError, match="row 103"):
        rows.numbers("x")


def test_sheet_is_chosen_or_named_in_the_error(tmp_path):
    path = write_workbook(tmp_path / "t.xlsx", [["age", "y"], [50, 1]], cover=True)
    assert rows_of(path, sheet="Data").numbers("age").tolist() == [50]
    with pytest.raises(OperatorError, match=r'Cover.*sheet = "Data"'):
        rows_of(path).numbers("age")
    with pytest.raises(OperatorError, match="Cover, Data"):
        rows_of(path, sheet="Dta")


def test_trailing_minus_is_a_sign_only_among_amounts(tmp_path):
    (path := tmp_path / "t.csv").write_text("grade,amount\n4,120\n4-,4-\n3,7\n")
    assert rows_of(path).numbers("amount").tolist() == [120, -4, 7]
    with pytest.raises(OperatorError, match="not a number: '4-'"):
        rows_of(path).numbers("grade")


@pytest.mark.release
def test_header_that_is_filled_to_the_last_column_opens(tmp_path):
    header = ["x", "y", *(f"Column{number}" for number in range(3, 16385))]
    rows = rows_of(write_workbook(tmp_path / "t.xlsx", [header, *([row, 1] for row in range(1000))]))
    assert rows.numbers("x").tolist() == [*range(1000)]
    assert "left out" in rows.warnings[0]
