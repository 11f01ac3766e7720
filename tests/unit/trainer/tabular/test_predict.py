"""Prediction hands back the user's table, and reads it as training does."""

import csv
import datetime
import gzip
import io
import zipfile
from decimal import Decimal
from unittest import mock

import pandas as pd
import pyarrow as pa
import pyarrow.parquet
import pytest
import safetensors.torch
import torch
import xlsxwriter
from python_calamine import CalamineWorkbook

from appliance.aggregation.column_statistics import ColumnSums
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables import table_writer
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.feature_encoder import Encoder
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.task import build_network
from tests.unit.trainer.tabular.predict_helpers import OPTIONS, run

REGRESSION = {"label": "y", "numbers": ["x"], "hidden": []}
ADDED = ["y_predicted", "y_no", "y_yes"]


def _read_workbook(path):
    sheet = CalamineWorkbook.from_path(path).get_sheet_by_index(0, load_merged_cells=False)
    return sheet.to_python()


def run_csv(tmp_path, content, options=OPTIONS, **more):
    (tmp_path / "in.csv").write_text(content)
    lines = run(tmp_path / "in.csv", tmp_path / "out.csv", options, **more)
    return [*csv.reader(io.StringIO((tmp_path / "out.csv").read_text()))], lines


@pytest.mark.parametrize(
    ("encoding", "start", "separator", "mark", "end"),
    [
        ("utf-8", "", ",", ".", "\n"),
        ("utf-8", "\ufeff", ";", ",", "\r\n"),
        ("utf-8", "sep=|\n", "|", ".", "\n"),
        ("cp1252", "", ";", ",", "\r\n"),
        ("utf-16-le", "\ufeff", "\t", ",", "\r\n"),
        ("utf-16-be", "", ",", ",", "\n"),
    ],
)
def test_csv_comes_back_in_its_dialect(tmp_path, encoding, start, separator, mark, end):
    rows = [["id", "", " id ", "x"], ["007", 'Genève "a";\nb', " ", f"0{mark}0"]]
    text = io.StringIO()
    csv.writer(text, delimiter=separator, lineterminator=end).writerows(rows)
    (tmp_path / "in.csv").write_bytes((start + text.getvalue()).encode(encoding))
    run(tmp_path / "in.csv", tmp_path / "out.csv")
    written = (tmp_path / "out.csv").read_bytes().decode(encoding)
    assert written.startswith(f'{start}"id"')
    assert written.endswith(end)
    assert [*csv.reader(io.StringIO(written.removeprefix(start), newline=""), delimiter=separator)] == [
        [*rows[0], *ADDED],
        [*rows[1], "no", f"0{mark}5", f"0{mark}5"],
    ]


def test_totals_and_empty_rows_come_back_without_a_prediction(tmp_path):
    rows, lines = run_csv(tmp_path, "id,x\na,1\n,\nb,2\nc,3\nd,4\ne,5\nTotal,15\n")
    assert [row[2] for row in rows[1:]] == ["yes", "", "yes", "yes", "yes", "yes", ""]
    assert rows[-1][:2] == ["Total", "15"]
    assert "line 8" in lines[0]


def test_new_columns_never_replace_others(tmp_path):
    rows, lines = run_csv(tmp_path, "x,y_low,Y_High,y\n1,100,200,unknown\n", REGRESSION)
    assert rows[0] == ["x", "y_low", "Y_High", "y", "y_predicted", "y_low_2", "y_high_2"]
    assert rows[1][:4] == ["1", "100", "200", "unknown"]
    assert len(lines) == 2
    rows, _ = run_csv(tmp_path, "x\n0\n", OPTIONS | {"classes": ["predicted", "other"]})
    assert rows == [["x", "y_predicted", "y_predicted_2", "y_other"], ["0", "predicted", "0.5", "0.5"]]


TYPED = pa.table(
    [
        pa.array([True, False]),
        pa.array([[1, 2], None]),
        pa.array([{"a": "b"}, None]),
        pa.array([Decimal("1.50"), None]),
        pa.array([12345678901234567, 1]),
        pa.array([datetime.date(2024, 3, 5), None]),
        pa.array(["=1+1", "007"]).dictionary_encode(),
        pa.array([datetime.timedelta(hours=1), None]),
    ],
    ["x", "list", "", "same", "same", "day", "text", "stay"],
)


def test_parquet_comes_back_with_its_types(tmp_path):
    pyarrow.parquet.write_table(TYPED, tmp_path / "in.parquet", row_group_size=1)
    run(tmp_path / "in.parquet", tmp_path / "out.parquet")
    written = pyarrow.parquet.ParquetFile(tmp_path / "out.parquet").read()
    assert written.schema.types[:-3] == pyarrow.parquet.read_schema(tmp_path / "in.parquet").types
    assert written.column_names == [*TYPED.column_names, *ADDED]
    assert [each.to_pylist() for each in written.columns[:-3]] == [each.to_pylist() for each in TYPED.columns]
    assert written["y_yes"].to_pylist() == [0.731059, 0.5]


def test_workbook_has_typed_cells_and_no_formulas(tmp_path):
    pyarrow.parquet.write_table(TYPED, tmp_path / "in.parquet")
    run(tmp_path / "in.parquet", tmp_path / "out.xlsx")
    run(tmp_path / "out.xlsx", tmp_path / "again.xlsx")
    own = [True, "[1, 2]", '{"a": "b"}', 1.5, "12345678901234567", datetime.date(2024, 3, 5), "=1+1", "PT3600S"]
    for name, times in (("out.xlsx", 1), ("again.xlsx", 2)):
        row = _read_workbook(tmp_path / name)[1]
        assert row == own + ["yes", 0.268941, 0.731059] * times


def test_name_of_the_output_gives_its_format(tmp_path):
    source = tmp_path / "in.csv"
    source.write_text("id,x,account\n007,0,12345678901234567\n")
    for name in ("out.csv.gz", "out.tsv", "out.parquet", "out.xlsx", "out.csv.new"):
        table_writer.check_target(source, tmp_path / name)
        run(source, tmp_path / name)
    assert gzip.decompress((tmp_path / "out.csv.gz").read_bytes()).startswith(b'"id","x",')
    assert (tmp_path / "out.csv.new").read_text().startswith('"id","x",')
    assert (tmp_path / "out.tsv").read_text().startswith('"id"\t"x"\t')
    assert pyarrow.parquet.read_table(tmp_path / "out.parquet")["id"].to_pylist() == ["007"]
    row = _read_workbook(tmp_path / "out.xlsx")[1]
    assert row[:3] == ["007", 0, "12345678901234567"]


@pytest.mark.parametrize("name", ["out.json", "out.xls", "out.parquet.gz", "out.csv.zip", "in.csv", "link.csv"])
def test_unknown_format_and_the_input_are_no_targets(tmp_path, name):
    (tmp_path / "in.csv").touch()
    (tmp_path / "link.csv").symlink_to("in.csv")
    with pytest.raises(OperatorError):
        table_writer.check_target(tmp_path / "in.csv", tmp_path / name)
    with pytest.raises(OperatorError):
        table_writer.check_target(tmp_path, tmp_path / "part.parquet")


def test_failed_write_keeps_the_previous_file(tmp_path):
    rows, _ = run_csv(tmp_path, "x\n1\n")
    with mock.patch("os.fsync", side_effect=OSError(28, "")), pytest.raises(OperatorError, match="No space"):
        run_csv(tmp_path, "x\n2\n")
    assert [*csv.reader((tmp_path / "out.csv").read_text().splitlines())] == rows
    assert {path.name for path in tmp_path.iterdir()} == {"in.csv", "out.csv"}


@pytest.mark.parametrize(
    ("threshold", "predicted", "sensitivity", "specificity"),
    [
        (None, "no no yes yes yes", "1 of 2", "1 of 2"),
        (0.5, "no yes yes yes yes", "2 of 2", "1 of 2"),
        (0.731059, "no no yes yes yes", "1 of 2", "1 of 2"),
        (0.8, "no no no yes yes", "1 of 2", "2 of 2"),
    ],
)
def test_threshold_decides_the_class_and_the_reported_rates(tmp_path, threshold, predicted, sensitivity, specificity):
    rows, lines = run_csv(tmp_path, "x,y\n-1,no\n0,yes\n1,no\n2,yes\n3,\n", threshold=threshold)
    assert [row[2] for row in rows[1:]] == predicted.split()
    assert sensitivity in next(line for line in lines if "sensitivity" in line)
    assert specificity in next(line for line in lines if "specificity" in line)


@pytest.mark.parametrize("options", [REGRESSION, OPTIONS | {"classes": ["a", "b", "c"]}])
def test_threshold_needs_two_classes(tmp_path, options):
    with pytest.raises(OperatorError, match="--threshold"):
        run_csv(tmp_path, "x\n1\n", options, threshold=0.5)


@pytest.mark.slow
def test_batches_shrink_as_the_encoded_rows_widen(tmp_path):
    names, sizes, forward = [f"c{index}" for index in range(10)], [], Encoder.forward

    def record(self, rows):
        sizes.append(len(rows) * self.width)
        return forward(self, rows)

    content = ",".join(["x", *names]) + "\n" + ("1" + ",a" * 10 + "\n") * 300
    with mock.patch.object(Encoder, "forward", record):
        rows, _ = run_csv(tmp_path, content, OPTIONS | {"categories": dict.fromkeys(names, 4000)})
    assert len(rows) == 301
    assert max(sizes) < 5e6


@pytest.mark.parametrize(
    ("separator", "settings", "cells", "expected"),
    [
        ("\t", {"decimal": ","}, ["38.000", "950"], None),
        (",", {"decimal": ","}, ["38.000", "12.500"], None),
        (";", {}, ["38,000", "12,500"], None),
        (",", {}, ["250.10", "250.1", "250.00"], None),
        (",", {}, ["250", "250.0"], None),
        (",", {}, ["12E+03", "5"], None),
        (",", {}, ["123456789012345.678", "5"], None),
        (",", {}, ["3.0", "2.125", "1e-05", "NA"], [3, 2.125, 1e-5, "NA"]),
        (";", {}, ["1,125", "-2,5", "3"], [1.125, -2.5, 3]),
        (",", {}, ["100.50", "3.25"], [100.5, 3.25]),
    ],
)
def test_csv_column_becomes_numbers_in_a_workbook_only_without_loss(tmp_path, separator, settings, cells, expected):
    (tmp_path / "in.csv").write_text(f"a{separator}x\n" + "".join(f"{cell}{separator}0\n" for cell in cells))
    run(tmp_path / "in.csv", tmp_path / "out.xlsx", data=Data("table", **settings))
    rows = _read_workbook(tmp_path / "out.xlsx")
    assert [row[0] for row in rows[1:]] == (expected or cells)
    with zipfile.ZipFile(tmp_path / "out.xlsx") as book:
        assert (b'<c r="A2" s=' in book.read("xl/worksheets/sheet1.xml")) == (cells[0] == "100.50")


def test_workbook_cells_come_back_unchanged_in_other_formats(tmp_path):
    moments = [datetime.datetime(2024, 1, 1), datetime.datetime(2024, 1, 2, 5)]
    with xlsxwriter.Workbook(tmp_path / "in.xlsx", {"default_date_format": "yyyy-mm-dd hh:mm"}) as book:
        sheet = book.add_worksheet()
        for row, cells in enumerate([("lab", "at", "x"), (1.234, moments[0], 0), ("<0.5", moments[1], 0)]):
            sheet.write_row(row, 0, cells)
    run(tmp_path / "in.xlsx", tmp_path / "out.parquet")
    written = pyarrow.parquet.read_table(tmp_path / "out.parquet").to_pydict()
    assert (written["lab"], written["at"]) == (["1.234", "<0.5"], moments)


@pytest.mark.parametrize("source", ["in", "in/part.parquet"])
def test_pandas_period_comes_back_in_parquet_and_is_refused_elsewhere(tmp_path, source):
    (tmp_path / "in").mkdir()
    frame = pd.DataFrame({"x": [0, 1], "month": pd.period_range("2024-01", periods=2, freq="M")})
    frame.to_parquet(tmp_path / "in/part.parquet")
    run(tmp_path / source, tmp_path / "out.parquet")
    assert pd.read_parquet(tmp_path / "out.parquet")["month"].equals(frame["month"])
    for name in ("out.csv", "out.xlsx"):
        with pytest.raises(OperatorError, match="month"):
            run(tmp_path / source, tmp_path / name)


@pytest.mark.parametrize(("first_day", "warnings"), [(19_000, 0), (44_569, 1)])
def test_dates_that_were_saved_as_serial_numbers_cause_a_warning(tmp_path, first_day, warnings):
    network, lines = build_network(parse_options(OPTIONS)), []
    training = network[0].numbers(torch.arange(18_800.0, 19_400)[:, None])
    network[0].pooled[:] = torch.from_numpy(ColumnSums.from_table(training.numpy()).pooled_statistics())
    (tmp_path / "in.csv").write_text("x\n" + "".join(f"{first_day + day}\n" for day in range(50)))
    model = safetensors.torch.save(network.state_dict())
    predict(OPTIONS, model, tmp_path / "in.csv", tmp_path / "out.csv", report=lines.append)
    assert sum("x has a mean" in line for line in lines) == warnings
