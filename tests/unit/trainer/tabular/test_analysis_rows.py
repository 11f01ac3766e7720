"""A table as the rows of an analysis: exact, and the same whichever columns are asked for."""

import subprocess
import sys

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
import xlsxwriter

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables.csv_reader import CsvFile
from appliance.trainer.tabular.analysis_rows import TableRows

AMOUNTS = [0.1, 16777217.0, 1234.56789012345, None]
GROUPS = ["a", "B", None, "a"]


@pytest.fixture
def read(tmp_path):
    def read(text, asked=None, **settings):
        (tmp_path / "t.csv").write_text(text)
        return TableRows(Data("table", tmp_path / "t.csv", **settings), asked)

    return read


@pytest.mark.parametrize("form", ["csv", "semicolons", "parquet", "folder", "xlsx"])
def test_every_format_gives_the_same_float64_values(tmp_path, form):
    path, table = tmp_path / "table", pa.table({"x": AMOUNTS, "g": GROUPS})
    cells = [("x", "g"), *((x or "", g or "") for x, g in zip(AMOUNTS, GROUPS, strict=True))]
    if form == "xlsx":
        with xlsxwriter.Workbook(path) as book:
            sheet = book.add_worksheet()
            for index, row in enumerate(cells):
                sheet.write_row(index, 0, row)
    elif form == "folder":
        pyarrow.parquet.write_to_dataset(table, path)
    elif form == "parquet":
        pyarrow.parquet.write_table(table, path)
    else:
        text = "".join(f"{x},{g}\n" for x, g in cells)
        path.write_text(text if form == "csv" else text.replace(",", ";").replace(".", ","))
    rows = TableRows(Data("table", path))
    np.testing.assert_array_equal(rows.numbers("x"), np.array(AMOUNTS, np.float64), strict=True)
    assert rows.categories("g", ["b", "A"]).tolist() == [1, 0, -1, 1]
    assert rows.warnings == []


@pytest.mark.parametrize("asked", [None, ["x"], ["x", "y"]])
def test_decimal_mark_and_rows_do_not_depend_on_the_columns_asked_for(read, asked):
    lines = "".join(f"p{n};{n},125;{n},5\n" for n in range(1, 9))
    rows = read(f"id;x;y\n;-;-\n{lines};;\nq;;0\nTotal;37;40\n", asked)
    np.testing.assert_array_equal(rows.numbers("x"), [*np.arange(1, 9) + 0.125, np.nan])
    assert any("totals" in text for text in rows.warnings)


@pytest.mark.parametrize("text", ["x;code\n38.000;250.1\n41.500;401.9\n", 'x,y\n38.000,"1,5"\n41.500,"2,5"\n'])
def test_doubtful_decimal_mark_needs_the_setting(read, text):
    with pytest.raises(OperatorError, match="decimal"):
        read(text, ["x"]).numbers("x")
    assert read(text, ["x"], decimal=",").numbers("x").tolist() == [38000, 41500]


def test_site_mapping_applies(read):
    settings = {
        "columns": {"age": "Alter", "bmi": False},
        "values": {"age": {"-9": ""}, "sex": {"w": "f", "9": ""}},
        "date_format": "%d.%m.%Y",
    }
    rows = read("Alter,sex,day\n61.1,w,02.01.1970\n-9,m,03.01.1970\n70,9,01.02.1970\n", **settings)
    np.testing.assert_array_equal(rows.numbers("age"), [61.1, np.nan, 70])
    assert rows.categories("sex", ["f", "m"]).tolist() == [0, 1, -1]
    assert rows.numbers("day").tolist() == [1, 2, 31]
    assert np.isnan(rows.numbers("bmi")).all()
    assert any("bmi" in text for text in rows.warnings)


def test_categories_match_by_value_and_a_listed_marker_is_no_missing_value(read):
    rows = read("x,pain\n1.0,None\nTRUE,mild\n0,NA\n")
    assert rows.categories("x", [0, 1]).tolist() == rows.categories("x", [False, True]).tolist() == [1, 1, 0]
    assert rows.categories("pain", ["none", "mild"]).tolist() == [0, 1, -1]
    assert rows.warnings == []
    assert rows.categories("pain", ["mild"]).tolist() == [-1, 0, -1]
    assert any("'none'" in text for text in rows.warnings)


@pytest.mark.parametrize("cell", ["inf", "1e999", "<5", "2"])
def test_unusable_value_is_an_error_with_its_line(read, cell):
    rows = read(f"x,y\n0,a\n1,a\n{cell},a\n")
    with pytest.raises(OperatorError, match="line 4"):
        rows.categories("x", [0, 1]) if cell == "2" else rows.numbers("x")


def test_shards_cover_the_table_and_its_held_out_file(read, tmp_path):
    (tmp_path / "more.csv").write_text("y,x\na,4\nb,5\n")
    shards = [read("x,y\n1,a\n2,b\n3,c\n", held_out=tmp_path / "more.csv", shard=n, shards=2) for n in range(2)]
    assert sorted(np.concatenate([rows.numbers("x") for rows in shards])) == [1, 2, 3, 4, 5]
    assert [rows.numbers("x").tolist() for rows in shards[0].split(2)] == [
        each.numbers("x").tolist() for each in shards
    ]


def test_unsuitable_data_is_an_error(read, tmp_path):
    for key, value in {"held_out": tmp_path / "t.csv", "alpha": 0.5, "shards": 3}.items():
        with pytest.raises(OperatorError, match=key):
            read("x,y\n1,a\n2,b\n", **{key: value})
    with pytest.raises(OperatorError, match="needs a table"):
        TableRows(Data("digits"))


def test_columns_are_parsed_together_and_never_from_a_changed_file(read, tmp_path, monkeypatch):
    whole, partial = read("x,y\n1,2\n3,4\n"), TableRows(Data("table", tmp_path / "t.csv"), ["x"])
    (tmp_path / "t.csv").write_text("x,y\n1,2\n3,40\n")
    monkeypatch.delattr(CsvFile, "read")
    whole.numbers("y")[:] = 0
    assert whole.numbers("y").tolist() == [2, 4]
    with pytest.raises(OperatorError, match="changed"):
        partial.numbers("y")


@pytest.mark.slow
def test_analyses_need_no_pytorch():
    code = (
        "import sys, appliance.trainer.process.analysis_session, appliance.trainer.tabular.analysis_rows\n"
        "from p2pfl_node import AnalysisError, ResultTable, Rows, together\n"
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
