"""Hashes of cells and rows, the columns that identify a row, and the count of copies."""

import datetime as dt
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet
import pytest

from appliance.protocol.settings import Data
from appliance.tables.cell_hashes import cell_hashes
from appliance.tables.copies import count_copies
from appliance.tables.row_identity import identifying_columns, row_hashes
from appliance.tables.table import Table
from appliance.trainer.tabular.analysis_rows import TableRows

SPELLINGS = [
    [1, 1.0, True, "1", " 1.00 ", "1,0", "TRUE", "001", "+1", "1e0", Decimal("1.0")],
    [0, -0.0, False, "0", "-0.0"],
    [0.3, 0.1 + 0.2, np.float32(0.3), ".3", "0,3", "30%"],
    [1234.5, "1,234.50", "1.234,5", "$1,234.50"],
    [123456789, 123456789.0, "1.23456789e+08"],
    [123456788],
    [90000000000000001, "90000000000000001"],
    [90000000000000002],
    [None, float("nan"), "", "NA", "null", "Nan"],
    [float("inf"), "Inf"],
    [dt.date(2024, 4, 3), dt.datetime(2024, 4, 3), "2024-04-03", "03.04.2024", "4/3/2024", "03APR2024"],
    [dt.datetime(2024, 3, 17, 9, 30), "2024-03-17 09:30:00", "2024-03-17T10:30:00+01:00", "3/17/2024 9:30 AM"],
    ["2024-02-30"],
    ["Zürich", "ZÜRICH ", "Zu\u0308rich"],
    ["0x10"],
    ["-nan"],
]


def hashes_of(cells, decimal=""):
    return cell_hashes(pa.chunked_array([cells]), decimal, "").tolist()


def patients(count=300):
    rng = np.random.default_rng(0)
    columns = {"age": rng.integers(20, 90, count), "sex": rng.integers(0, 2, count)}
    return pa.table(columns | {"weight": rng.normal(80, 9, count).round(1), "dose": rng.random(count).round(3)})


def saved(tmp_path, content):
    pyarrow.csv.write_csv(content, tmp_path / "t.csv")
    return Table(tmp_path / "t.csv", text_columns=())


def test_cells_have_one_hash_for_each_value():
    hashes = [{hashes_of([cell])[0] for cell in cells} for cells in SPELLINGS]
    assert [len(each) for each in hashes] == [1] * len(SPELLINGS)
    assert len(set.union(*hashes)) == len(SPELLINGS)


@pytest.mark.parametrize("decimal", ["", ".", ","])
def test_cell_hash_does_not_depend_on_other_cells(decimal):
    texts = [cell for cells in SPELLINGS for cell in cells if isinstance(cell, str)]
    after_numbers = [hashes_of(["5"] * 100 + [cell], decimal)[-1] for cell in texts]
    assert hashes_of(texts, decimal) == after_numbers


def test_row_hash_is_a_stable_format(tmp_path):
    table = saved(tmp_path, pa.table({"a": [1.5], "b": ["x"], "c": ["2024-04-03"]}))
    assert row_hashes(table, ["a", "b", "c"]).tolist() == [14423793827040574753]


def test_row_numbers_and_export_dates_identify_nothing(tmp_path):
    added = {"": range(300), "id": range(1, 301), "index": range(0, 900, 3), "stand": ["2024-05-01"] * 300}
    kept = {"patient_id": range(300), "exports": [7] * 300, "month": ["2024-01", "2024-02"] * 150}
    table = saved(tmp_path, pa.table(added | patients().to_pydict() | kept))
    assert identifying_columns(table) == [*patients().column_names, *kept]


def test_analysis_warns_of_an_export_that_ran_twice(tmp_path):
    pyarrow.parquet.write_to_dataset(patients(), tmp_path, partition_cols=["sex"])
    assert not TableRows(Data("table", tmp_path), ["sex"]).warnings

    pyarrow.parquet.write_to_dataset(patients(), tmp_path, partition_cols=["sex"])
    (warning,) = TableRows(Data("table", tmp_path), ["sex"]).warnings
    assert "300 of 600" in warning


@pytest.mark.parametrize("key", ["export_date", "dt"])
def test_snapshots_are_copies(tmp_path, key):
    for count, day in ((280, "2024-01-31"), (300, "2024-02-29")):
        snapshot = patients()[:count].append_column(key, [[day] * count])
        pyarrow.parquet.write_to_dataset(snapshot, tmp_path, partition_cols=[key])

    copies = count_copies(Table(tmp_path))
    assert (copies.count, len(copies.warnings)) == (280, 1)
    assert key not in identifying_columns(Table(tmp_path))


def test_rows_that_a_join_repeats_are_copies_despite_row_numbers(tmp_path):
    joined = patients().take([*range(300), *range(40)]).append_column("n", [range(340)])
    copies = count_copies(saved(tmp_path, joined))
    assert (copies.count, copies.rule, len(copies.warnings)) == (40, "together", 1)


@pytest.mark.parametrize(("columns", "rule"), [(3, "separate"), (8, "separate"), (12, "together")])
def test_rows_that_are_equal_by_chance_get_no_warning(tmp_path, columns, rule):
    answers = np.random.default_rng(0).integers(0, 2, (columns, 2000))
    copies = count_copies(saved(tmp_path, pa.table({f"q{index}": each for index, each in enumerate(answers)})))
    assert copies.count > 100
    assert (copies.rule, copies.warnings) == (rule, [])


def test_appended_export_is_noticed_where_some_rows_are_equal_by_chance(tmp_path):
    answers = np.random.default_rng(0).integers(0, 2, (12, 500))
    content = pa.table({f"q{index}": each for index, each in enumerate(answers)})
    copies = count_copies(saved(tmp_path, content.take([*range(480), *range(500)])))
    assert (copies.rule, len(copies.warnings)) == ("together", 1)


def test_empty_rows_are_no_copies(tmp_path):
    assert count_copies(saved(tmp_path, patients().take([*range(300), *[None] * 50]))).count == 0
