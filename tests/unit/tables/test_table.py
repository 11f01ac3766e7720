"""Reading real-world CSV and Parquet files, with one-line errors that locate each problem."""

import csv
import datetime
import decimal
import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from unittest import mock

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet
import pytest

from appliance.common.errors import OperatorError
from appliance.tables.table import ColumnSummary, Table
from appliance.tables.table_writer import write_table
from appliance.tables.value_matching import is_missing

PLAIN = "income,debt,job,paid\n41.5,12.25,clerk,yes\n-38,,Müller,no\n1200.5,3.5,,yes\n"
INCOME, DEBT = [41.5, -38.0, 1200.5], [12.25, np.nan, 3.5]
JOBS = ["clerk", "müller", ""]


def write(directory: Path, content: str | bytes, encoding: str = "utf-8") -> Path:
    path = directory / "t.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode(encoding))
    return path


def texts(table: Table, name: str) -> list[str]:
    """Return a column's normalized values, with an empty string for a missing one."""
    values, indices = table.categorical_column(name)
    return ["" if is_missing(values[index]) else values[index] for index in indices]


def read_error(path: Path, *numbers: str, texts: tuple[str, ...] = ()) -> str:
    with pytest.raises(OperatorError) as raised:
        [*map(Table(path, numbers, texts).categorical_column, texts)]
    message = str(raised.value)
    assert message.startswith(str(path))
    assert "\n" not in message
    return message.removeprefix(str(path)).lstrip(": ")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "encoding"),
    [
        pytest.param(PLAIN, "utf-8", id="plain"),
        pytest.param(PLAIN, "utf-8-sig", id="byte order mark"),
        pytest.param(PLAIN, "utf-16", id="UTF-16"),
        pytest.param(PLAIN, "utf-16-le", id="UTF-16 without a byte order mark"),
        pytest.param(PLAIN, "utf-16-be", id="big-endian UTF-16 without a byte order mark"),
        pytest.param("\ufeff" + PLAIN, "utf-16-be", id="big-endian UTF-16"),
        pytest.param("Loans of May\n\n" + PLAIN, "utf-8", id="title"),
        pytest.param(PLAIN.replace("1200.5", '"1,200.50"'), "utf-8", id="thousands separator"),
        pytest.param(PLAIN, "cp1252", id="Windows-1252"),
        pytest.param(PLAIN.replace("\n", "\r\n"), "utf-8", id="CRLF"),
        pytest.param(PLAIN.replace(",", ";"), "utf-8", id="semicolons"),
        pytest.param(PLAIN.replace(",", ";").replace(".", ","), "cp1252", id="decimal commas"),
        pytest.param(PLAIN.replace(",", "\t").replace(".", ","), "utf-8", id="tabs and decimal commas"),
        pytest.param("sep=|\n" + PLAIN.replace(",", "|"), "utf-8", id="sep= line"),
        pytest.param("\n" + PLAIN.replace("\n", "\n\n"), "utf-8", id="empty lines"),
        pytest.param(PLAIN.replace("\n", "\n   \n"), "utf-8", id="lines of spaces"),
        pytest.param(PLAIN.replace("\n", "\r"), "utf-8", id="CR"),
        pytest.param(PLAIN.replace("41.5", "４１.5").replace("-38", "\N{MINUS SIGN}38"), "utf-8", id="Unicode digits"),
        pytest.param(PLAIN.replace("41.5", "41.5\N{NO-BREAK SPACE}"), "utf-8", id="no-break spaces"),
        pytest.param(
            PLAIN.replace("41.5", '"41,5"').replace("12.25", '"12,25"').replace("1200.5,3.5", '"1200,5","3,5"'),
            "utf-8",
            id="decimal commas in quotes",
        ),
        pytest.param('"' + PLAIN.replace(",", '"\t"').replace("\n", '"\n"')[:-1], "utf-8", id="tabs and quotes"),
        pytest.param(PLAIN.replace("income,debt", '"Income ", DEBT'), "utf-8", id="case and spaces in header"),
        pytest.param(PLAIN.replace("clerk", '"clerk"').replace("41.5", '" 41.5"'), "utf-8", id="quotes and spaces"),
        *(pytest.param(PLAIN.replace(",,", f",{mark},"), "utf-8", id=mark) for mark in ("NA", "n/a", "null", "-", "?")),
        pytest.param(PLAIN.replace("paid\n", "paid,\n").replace("yes\n", "yes,\n").replace("no\n", "no,\n"), "utf-8"),
        pytest.param(PLAIN.replace("paid", '"paid; if, at all\nin time"'), "utf-8", id="separators in header"),
    ],
)
def test_csv_dialects_and_encodings_give_same_table(tmp_path: Path, content: str, encoding: str) -> None:
    table = Table(write(tmp_path, content, encoding), ["income", "debt"], ["job"])
    assert np.array_equal(table.numeric_column("debt"), np.array(DEBT, np.float32), equal_nan=True)
    assert np.array_equal(table.numeric_column("income"), np.array(INCOME, np.float32))
    assert texts(table, "job") == JOBS


def test_equivalent_categorical_values_are_normalized(tmp_path: Path) -> None:
    path = write(tmp_path, "a,b\n Yes ,2\nyes,2.0\nYES,2.00\n,02\nM\u0075\u0308ller,2.5\nMüller,1_0\n")
    table = Table(path)
    assert texts(table, "a") == ["yes", "yes", "yes", "", "müller", "müller"]
    assert texts(table, "b") == ["2", "2", "2", "02", "2.5", "1_0"], "possible codes are left unchanged"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "is empty"),
        ("income,job\n", "has no rows"),
        ("earned,job\n1,a\n", "has no column income; it has earned, job"),
        ("earned,Income,INCOME\n1,2,3\n", "has 2 columns named income"),
        ("income,job,income\n1,a,2\n", "has 2 columns named income"),
        ("income,job\n1,a\n\n2,b,c\n", "line 4 has 3 values, but the header has 2"),
        ('income,job\n1,"a\nb"\ntwo,b\n', "line 4: income is not a number: 'two'"),
        ('income,job\n"1,23.50",a\n', "line 2: income is not a number: '1,23.50'"),
        ("income;job\n1,5;a\n1,234.5;b\n", "line 3: income is not a number: '1,234.5'"),
        (
            "income;job\n1.234;a\n12.500;b\n",
            "line 2: income has 1.234: write 1234 if that is more than a thousand, else 1.2340",
        ),
        (
            "income\tjob\n1,234\ta\n950\tb\n",
            "line 2: income has 1,234: write 1234 if that is more than a thousand, else 1,2340",
        ),
        ("income,job\n" + "1,a\n" * 50 + "1,a\0\n", "line 52 has NUL bytes"),
        ('income\tjob\n1\t"a\n2\tb\n3\t"a\n', "line 2: the quote before 'a' is not closed"),
        ('income\tjob\tpaid\n1\t"a\tno\n2\tb"\tyes\n', "line 2: the quote before 'a\\tno' is not closed"),
        ('income,job\n1, "a, b"\n', "line 2 has a space before a quote; remove such spaces"),
        ("income;job\n1,5;a\n2;b;c\n", "line 3 has 3 values, but the header has 2"),
        ("income\tjob\n38,000\t1200.25\n", "line 2: income has 38,000: write 38000 if that is more than a thousand"),
        ("income;job\n12,5;a\n3.7;b\n", "line 3: income is not a number: '3.7'; the column has decimal points and"),
        ("Loans,May\n\nincome,job\n1,a\n", "the header is on line 3"),
        (b"PK\x03\x04rest", "is a damaged archive"),
    ],
)
def test_malformed_csv_error_names_problem_and_line(tmp_path: Path, content: str | bytes, message: str) -> None:
    assert read_error(write(tmp_path, content), "income", texts=("job",)).startswith(message)


def test_unreadable_path_error_names_cause(tmp_path: Path) -> None:
    assert read_error(tmp_path / "no.csv") == "can't be read (No such file or directory)"
    assert read_error(tmp_path) == "is a folder without Parquet files"


def test_unambiguous_point_is_read_as_decimal_point(tmp_path: Path) -> None:
    table = Table(write(tmp_path, "a;b\n1.234;0.5\n"), ["a", "b"])
    assert table.numeric_column("a")[0] == np.float32(1.234)


def test_location_maps_row_to_line_number(tmp_path: Path) -> None:
    path = write(tmp_path, 'sep=,\na,b\n1,"x\ny"\n\n2,z\n')
    assert [Table(path).location(row) for row in (0, 1)] == [f"{path}: line 3", f"{path}: line 6"]


# --- Parquet ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def parquet(tmp_path: Path) -> Path:
    path = tmp_path / "t.parquet"
    content = {
        "whole": [1, None, 3],
        "price": [decimal.Decimal("1.50"), decimal.Decimal("2.25"), None],
        "new": [True, False, None],
        "day": [datetime.date(2026, 1, 31), None, datetime.date(2026, 2, 1)],
        "typed": ["1.5", " 2", "NA"],
        "list": [[1], [2], [3]],
        "code": [2.0, 3.5, None],
    }
    pyarrow.parquet.write_table(pa.table(content), path)
    return path


def test_parquet_types_are_converted(parquet: Path) -> None:
    expected = {
        "whole": [1, np.nan, 3],
        "price": [1.5, 2.25, np.nan],
        "new": [1, 0, np.nan],
        "typed": [1.5, 2, np.nan],
        "day": [20484, np.nan, 20485],
    }
    table = Table(parquet, expected, ["day", "code"])
    for name, column in expected.items():
        assert np.array_equal(table.numeric_column(name), np.array(column, np.float32), equal_nan=True)
    assert texts(table, "day") == ["2026-01-31", "", "2026-02-01"]
    assert texts(table, "code") == ["2", "3.5", ""]
    assert texts(Table(parquet, [], ["new"]), "new") == ["true", "false", ""]


def test_parquet_with_unusable_column_or_truncated_file_is_rejected(parquet: Path) -> None:
    assert read_error(parquet, "list") == "list is list<element: int64>, and can't be read as numbers"
    assert read_error(parquet, texts=("list",)) == "list is list<element: int64>, and can't be read as text"
    assert read_error(parquet, "income").startswith("has no column income; it has whole, price")
    parquet.write_bytes(parquet.read_bytes()[:-20])
    assert read_error(parquet, "whole")


# --- column summaries and edge cases ----------------------------------------------------------------------------------


def test_summary_describes_each_column(tmp_path: Path) -> None:
    path = write(tmp_path, "a;a;;c\n1,5;x;;2026-01-31\nNA;X ;;2026-01-31\n2,5;y;;\n2;;;n/a\n")
    table = Table(path)
    assert table.names == ["a", "a 2", "column 3", "c"]
    assert [table.summary(name) for name in table.names] == [
        ColumnSummary(1, 3, 1.5, 2.0, 2.5),
        ColumnSummary(1, 3),
        ColumnSummary(4, 0),
        ColumnSummary(2, 1, 20484, 20484, 20484, is_days=True, is_dates=True),
    ]


def test_quote_inside_value_is_preserved(tmp_path: Path) -> None:
    path = write(tmp_path, 'size,job\n5" pipe,smith\n"5"" pipe","clerk, ""chief\nof staff"""\n')
    table = Table(path)
    assert texts(table, "size") == ['5" pipe'] * 2
    assert texts(table, "job") == ["smith", 'clerk, "chief\nof staff"']


def test_row_longer_than_read_block_is_read(tmp_path: Path) -> None:
    note = "x" * 3_000_000
    assert texts(Table(write(tmp_path, f"a,b\n{note},1\n")), "a") == [note]


def test_empty_rows_are_skipped(tmp_path: Path) -> None:
    table = Table(write(tmp_path, "a,b\n,\n1,\n,,\n2,x\n,\n".replace(",,", ",")), ["a"])
    assert (table.num_rows, table.numeric_column("a").tolist()) == (2, [1, 2])
    assert [table.location(row)[-6:] for row in (0, 1)] == ["line 3", "line 5"]


@pytest.mark.release
def test_reading_is_linear_in_number_of_columns(tmp_path: Path) -> None:
    names = [f"Column{number}" for number in range(20_000)]
    path = write(tmp_path, ",".join(names) + "\n" + ",".join("1" for _ in names) + "\n")
    calls = Counter[str]()

    def count(frame: FrameType, event: str, _: object) -> None:
        calls[frame.f_code.co_name] += event == "call"

    sys.setprofile(count)
    try:
        table = Table(path, [name.lower() for name in names], [])
    finally:
        sys.setprofile(None)
    assert table.numeric_column("column7").tolist() == [1]
    assert max(calls.values()) < 20 * len(names)


def test_unsupported_parquet_columns_are_skipped_unless_requested(tmp_path: Path) -> None:
    path = tmp_path / "t.parquet"
    columns = {
        "list": pa.array([[1], [2]]),
        "town": pa.array(["Łódź".encode("cp1250"), b"x"]),
        "a.b": pa.array([{"c": 1}, {"c": 2}]),
        "a": pa.array(["NA", "1.5"], pa.large_string()),
        "kind": pa.array(["x", "y"]).dictionary_encode(),
    }
    content = pa.table([*columns.values(), pa.array(["last", "one"])], [*columns, "kind"])
    pyarrow.parquet.write_table(content, path)
    table = Table(path)
    assert (table.names, table.unreadable) == (["a", "kind", "kind 6"], ["list", "town", "a.b"])
    assert np.array_equal(Table(path, ["a"], []).numeric_column("a"), np.array([np.nan, 1.5]), equal_nan=True)
    assert read_error(path, texts=("town",)) == "town is binary, and can't be read as text"
    assert read_error(path, texts=("kind",)) == "has 2 columns named kind"
    write_table(table, tmp_path / "out.csv", {})
    assert [*csv.reader((tmp_path / "out.csv").read_text().splitlines())] == [
        ["list", "town", "a.b", "a", "kind", "kind"],
        ["[1]", "a3f3649f", '{"c": 1}', "NA", "x", "last"],
        ["[2]", "78", '{"c": 2}', "1.5", "y", "one"],
    ]


def test_parquet_with_only_nested_columns_names_them(tmp_path: Path) -> None:
    pyarrow.parquet.write_table(pa.table({"visit": [{"ward": 1}]}), tmp_path / "t.parquet")
    with pytest.raises(OperatorError, match="visit"):
        Table(tmp_path / "t.parquet")


def test_write_escapes_spreadsheet_formulas(tmp_path: Path) -> None:
    path = tmp_path / "t.parquet"
    written = ["=1+1", "@SUM(A1)", "+1+cmd|' /C calc'!A0", "-2+A1", "-1+2", "-5", "+49 171 0", "no = yes"]
    written += ["-1.5e-05", "-$1,200.50", "-12 %", "-", "-inf"]
    pyarrow.parquet.write_table(pa.table({"=a": written}), path)
    write_table(Table(path), tmp_path / "out.csv", {"b": pa.array(written)})
    header, *rows = csv.reader((tmp_path / "out.csv").read_text().splitlines())
    assert header == ["'=a", "b"]
    assert rows == [[f"'{text}"] * 2 for text in written[:5]] + [[text] * 2 for text in written[5:]]


@pytest.mark.parametrize(("end", "encoding"), [("", "utf-8"), ("  \n", "utf-8"), ("", "utf-16")])
def test_pyarrow_threads_are_disabled(tmp_path: Path, end: str, encoding: str) -> None:
    """A PyArrow thread that holds a Python object aborts a command that exits right after reading a table."""
    path = tmp_path / "table.csv"
    path.write_text("a,b\n" + "1,x\n" * 100 + end, encoding=encoding)
    with mock.patch.object(pyarrow.csv, "read_csv", wraps=pyarrow.csv.read_csv) as read_csv:
        assert Table(path).num_rows == 100
    assert read_csv.called
    for _, reading, _, _ in (call.args for call in read_csv.call_args_list):
        assert not reading.use_threads
