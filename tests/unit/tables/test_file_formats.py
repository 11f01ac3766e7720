"""Compressed files, folders of Parquet files and workbooks are read. Other formats are named."""

import bz2
import datetime
import gzip
import io
import lzma
import zipfile

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
import xlsxwriter

from appliance.common.errors import OperatorError
from appliance.tables.table import Table

CSV = 'Loans\nincome;job\n1,5;"clerk"\n2;Müller\n'.encode("cp1252")


def zipped(members):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, member in members.items():
            archive.writestr(zipfile.ZipInfo(name), member)
    return content.getvalue()


def texts(table, name):
    values, indices = table.categorical_column(name)
    return [values[index] for index in indices]


COMPRESSED = {
    "gzip": gzip.compress(CSV[:20], mtime=0) + gzip.compress(CSV[20:], mtime=0),
    "bzip2": bz2.compress(CSV),
    "xz": lzma.compress(CSV),
    "zstd": pa.compress(CSV, "zstd", asbytes=True),
    "zip": zipped({"loans.csv": CSV, "__MACOSX/._loans.csv": b"\0"}),
}


@pytest.mark.parametrize("name", COMPRESSED)
def test_compressed_csv_is_read_unless_it_is_truncated(tmp_path, name):
    path = tmp_path / "table"
    path.write_bytes(COMPRESSED[name])
    table = Table(path, ["income"], ["job"])
    assert (table.numeric_column("income").tolist(), texts(table, "job")) == ([1.5, 2], ["clerk", "müller"])
    path.write_bytes(COMPRESSED[name][:-12])
    with pytest.raises(OperatorError):
        Table(path)


OTHER_FORMATS = {
    "SPSS": b"$FL2@(#) SPSS DATA FILE",
    "Stata": b"<stata_dta><header>",
    "a Stata": b"\x72\x02\x01\x00\x07\x00",
    "SAS transport": b"HEADER RECORD*******LIBRARY HEADER RECORD",
    "SAS data": bytes(12) + b"\xc2\xea\x81\x60",
    "Feather": b"ARROW1\0\0",
    ".xls": b"\xd0\xcf\x11\xe0",
    ".ods": zipped({"mimetype": b"", "content.xml": b""}),
    "2 files": zipped({"a.csv": CSV, "b.csv": CSV}),
    "JSON": b'[\n {"income": 1}]',
    "a JSON": gzip.compress(b'{"income": 1}\n{"income": 2}\n', mtime=0),
    "HTML": b"<html><table>",
    "R data": gzip.compress(b"X\n\0\0\0\3", mtime=0),
    "binary": b"\x93\x01\x00\x07\xff\x00\x00\x13",
}


@pytest.mark.parametrize("name", OTHER_FORMATS)
def test_other_format_is_named(tmp_path, name):
    (tmp_path / "t.csv").write_bytes(OTHER_FORMATS[name])
    with pytest.raises(OperatorError) as raised:
        Table(tmp_path / "t.csv")
    assert name in str(raised.value).removeprefix(str(tmp_path))


def write_part(path, **columns):
    path.parent.mkdir(parents=True, exist_ok=True)
    pyarrow.parquet.write_table(pa.table(columns), path)


def test_folder_joins_partitions_and_differing_schemas(tmp_path):
    write_part(tmp_path / "town=St%20Gallen/part-0.parquet", income=[1, 2], job=[7, 8])
    write_part(tmp_path / "town=__HIVE_DEFAULT_PARTITION__/000000_0", job=["smith"], income=[2.5], debt=[4])
    write_part(tmp_path / "_backup/part-1.parquet", income=[99])
    (tmp_path / "_SUCCESS").touch()
    (tmp_path / ".part-0.parquet.crc").write_bytes(b"crc")
    table = Table(tmp_path, ["income", "debt"], ["town", "job"])
    assert table.numeric_column("income").tolist() == [1, 2, 2.5]
    np.testing.assert_array_equal(table.numeric_column("debt"), [np.nan, np.nan, 4])
    assert (texts(table, "town"), texts(table, "job")) == (["st gallen", "st gallen", ""], ["7", "8", "smith"])
    assert table.warnings[0].endswith("debt")
    assert table.location(2).endswith("000000_0: row 1")


@pytest.mark.parametrize(
    ("other", "named"),
    [("_delta_log/0.json", "Delta Lake"), ("_temporary/0", "unfinished"), ("part-1.csv", "part-1.csv")],
)
def test_folder_with_more_than_its_parts_is_refused(tmp_path, other, named):
    write_part(tmp_path / "part-0.parquet", income=[1])
    (tmp_path / other).parent.mkdir(exist_ok=True)
    (tmp_path / other).write_text("1")
    with pytest.raises(OperatorError, match=named):
        Table(tmp_path)


def test_workbook_keeps_types_and_leaves_out_title_and_total(tmp_path):
    day = datetime.datetime(2024, 3, 5)
    with xlsxwriter.Workbook(tmp_path / "t.xlsx", {"default_date_format": "dd/mm/yy"}) as book:
        book.add_worksheet("Empty")
        sheet = book.add_worksheet("Loans")
        sheet.write("B2", "Loans 2024")
        sheet.write_row("B4", ["customer", "opened", "rate", "income", "code"])
        sheet.write_row("B5", ["007", day, 1.234, 10, 10**15])
        sheet.write_row("B6", ["008", day + datetime.timedelta(hours=12), "n/a", 20.5, 2])
        sheet.write("B7", "Total")
        sheet.write_formula("E7", "=SUM(E5:E6)", value=30.5)
        book.add_worksheet("Notes").write("A1", "text")
    table = Table(tmp_path / "t.xlsx", ["opened", "rate", "income"], ["customer", "code"])
    assert table.numeric_column("opened").tolist() == [19787, 19787.5]
    np.testing.assert_array_equal(table.numeric_column("rate"), np.float32([1.234, np.nan]))
    assert (texts(table, "customer"), texts(table, "code")) == (["007", "008"], ["1000000000000000", "2"])
    assert table.location(1).endswith("row 6")
    assert all(part in line for part, line in zip(["Notes", "row 2", "row 7"], table.warnings, strict=True))
