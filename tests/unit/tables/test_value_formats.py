"""Formatted numbers, dates and codes give the values that their author meant, or an error that names the setting."""

import csv
import datetime
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.table import Table

NAN = float("nan")
MARCH_5 = 19787


@pytest.fixture
def read(tmp_path):
    """Return a function that reads cells (CSV) or an array (Parquet) as the column x, with a site's settings."""

    def read(cells, *, as_text=False, separator=",", other="a", **settings):
        path = tmp_path / "table"
        if isinstance(cells, pa.Array):
            pyarrow.parquet.write_table(pa.table({"id": [other] * len(cells), "x": cells}), path)
        else:
            with path.open("w", newline="") as file:
                csv.writer(file, delimiter=separator).writerows([("id", "x"), *((other, cell) for cell in cells)])
        mapping = ColumnMapping(Data("table", path, **settings))
        if as_text:
            return Table(path, [], ["x"], mapping)
        table, described = Table(path, ["x"], [], mapping, times=["x"]), Table(path, mapping=mapping)
        assert described.summary("x").mean == pytest.approx(np.nanmean(table.time_column("x")))
        assert described.warnings == table.warnings == Table(path, ["x"], [], mapping).warnings
        return table

    return read


def assert_numbers(table, expected):
    np.testing.assert_array_equal(table.numeric_column("x"), np.array(expected, np.float32))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["$18200.75", "$-350.25", "-$5", "($7.50)", "$(8)", "3"], [18200.75, -350.25, -5, -7.5, -8, 3]),
        (["1.234,50 €", "-12,00\N{NO-BREAK SPACE}€", "5,- €"], [1234.5, -12, 5]),
        (["CHF 1'234.50", "CHF 1’000’000"], [1234.5, 1e6]),
        (["18,200.75", "9,400", "1,200,000"], [18200.75, 9400, 1.2e6]),
        (["18.200,75", "9.400", "-350,25"], [18200.75, 9400, -350.25]),
        (["1.200.000", "9.400"], [1.2e6, 9400]),
        (["1\N{NARROW NO-BREAK SPACE}234,567", "12 000"], [1234.567, 12000]),
        (["₹12,34,567.50", "₹1,000"], [1234567.5, 1000]),
        (["12.5%", "5 %", "(0.1%)", "0", "NA"], [0.125, 0.05, -0.001, 0, NAN]),
        (["(1250.5)", "1250.5-", "+3"], [-1250.5, -1250.5, 3]),
        (["-1250.5", " -   ", "3400"], [-1250.5, 0, 3400]),
        ([" 1,250.50 ", " - ", " (3.00)"], [1250.5, 0, -3]),
        ([" $1.50 ", " $-   "], [1.5, 0]),
        (["1.5", "-", "2"], [1.5, NAN, 2]),
        (["True", "false", ""], [1, 0, NAN]),
        (["2024-03-05", "1969-12-31", ""], [MARCH_5, -1, NAN]),
        (["2024-03-05 12:00:00", "2024-03-05T13:00:00+01:00", "2024-03-05T12:00:00.000Z"], [MARCH_5 + 0.5] * 3),
        (["05.03.2024", "5.3.2024 06:00"], [MARCH_5, MARCH_5 + 0.25]),
        (["05/03/2024", "13/03/2024"], [MARCH_5, MARCH_5 + 8]),
        (["3/5/2024 6:00 PM", "3/13/2024 12:00 AM"], [MARCH_5 + 0.75, MARCH_5 + 8]),
        (["05MAR2024", "05-Mar-2024", "March 5, 2024", "2024/03/05"], [MARCH_5] * 4),
        (["3 days 12:00:00", "-1 days +18:00:00", "2 days", "36:00:00", "P1DT6H"], [3.5, -0.25, 2, 1.5, 1.25]),
        (pa.array([datetime.date(2024, 3, 5), None]), [MARCH_5, NAN]),
        (pa.array([datetime.datetime(2024, 3, 5, 12)], pa.timestamp("ns", "UTC")), [MARCH_5 + 0.5]),
        (pa.array([datetime.timedelta(hours=36)]), [1.5]),
        (pa.array([datetime.time(6)], pa.time32("s")), [0.25]),
        (pa.array([True, False]), [1, 0]),
        (pa.array([1.234, 2.345]), [1.234, 2.345]),
    ],
)
def test_unambiguous_format_is_read_without_warning(read, cells, expected):
    table = read(cells)
    assert_numbers(table, expected)
    assert table.warnings == []


@pytest.mark.parametrize(
    ("cells", "settings", "expected"),
    [
        (["38.000", "950"], {"decimal": ","}, [38000, 950]),
        (["38.000", "950"], {"decimal": "."}, [38, 950]),
        (["€38,000"], {"decimal": "."}, [38000]),
        (["05/03/2024", "06/03/2024 12:00"], {"date_format": "%d/%m/%Y"}, [MARCH_5, MARCH_5 + 1.5]),
        (["03/05/2024"], {"date_format": "%m/%d/%Y"}, [MARCH_5]),
        (["05/03/24"], {"date_format": "%d/%m/%y"}, [MARCH_5]),
    ],
)
def test_ambiguous_format_needs_the_setting_that_the_error_names(read, cells, settings, expected):
    ((key, value),) = settings.items()
    with pytest.raises(OperatorError, match=f'line 2: x .*{key} = .*"{value}"'):
        read(cells, separator=";")
    assert_numbers(read(cells, separator=";", **settings), expected)


@pytest.mark.parametrize(
    "cells",
    [
        *(["1.5", bad] for bad in ("12 kg", "5 MIO", "1.2.3", "(5", "-(5)", "1-2", "10²", "12 34", "5%%", "1,23,4")),
        ["$5", "€5"],
        ["12%", "12"],
        ["2024-03-05", "2024-02-30"],
        ["2024-03-05", "17"],
        ["13/03/2024", "03/13/2024"],
    ],
)
def test_value_of_another_kind_is_an_error_with_its_line(read, cells):
    with pytest.raises(OperatorError, match="line 3: x "):
        read(cells)


def test_other_columns_settle_a_thousands_separator_with_a_warning(tmp_path):
    (tmp_path / "t.csv").write_text("x;y\n38.000;0,5\n950;1\n")
    table = Table(tmp_path / "t.csv", ["x", "y"], [])
    assert_numbers(table, [38000, 950])
    assert 'decimal = ","' in table.warnings[0]


def test_unclear_dash_is_missing_with_a_warning_until_it_is_mapped(read):
    table = read(["(5.00)", "-"])
    assert_numbers(table, [-5, NAN])
    assert "{- = 0}" in table.warnings[0]
    table = read(["(5.00)", "-"], values={"x": {"-": 0}})
    assert_numbers(table, [-5, 0])
    assert table.warnings == []


@pytest.mark.parametrize("cells", [["20240305", "20240317"], pa.array([20240305, 20240317])])
def test_dates_as_integers_warn_until_their_format_is_set(read, cells):
    assert 'date_format = "%Y%m%d"' in read(cells).warnings[0]
    assert_numbers(read(cells, date_format="%Y%m%d"), [MARCH_5, MARCH_5 + 12])
    assert_numbers(read(["202411", "5"], date_format="%Y%m%d"), [202411, 5])


def test_only_integers_that_lose_digits_warn(read):
    assert "16777217" in read(["16777217", "5"]).warnings[0]
    assert read(["16777218", "5"]).warnings == read(["16777217.25"]).warnings == []


@pytest.mark.parametrize(
    "cells",
    [["-99.90", "2.5"], ["-99,9", "2,5"], ["($99.90)", "$2.50"], pa.array([Decimal("-99.900"), Decimal("2.5")])],
)
def test_mapped_number_matches_in_any_spelling(read, cells):
    assert_numbers(read(cells, values={"x": {"-99.9": ""}}), [NAN, 2.5])
    assert_numbers(read(cells, values={"x": {"-99.9": 0.125, "0.125": 7}}), [0.125, 2.5])


def test_mapped_number_is_not_confused_with_its_thousands(read):
    assert_numbers(read(["9.000", "9", "1,5"], values={"x": {"9": ""}}), [9000, NAN, 1.5])
    assert_numbers(read(["9.000", "9", "1.5"], values={"x": {"9": ""}}), [NAN, NAN, 1.5])


@pytest.mark.parametrize(
    ("cells", "listed", "expected"),
    [
        (["1.00", ".00", "1,0", "+1", "TRUE", "false"], ["0", "1"], ["1", "0", "1", "1", "1", "0"]),
        (pa.array([Decimal(0), Decimal(1)], pa.decimal128(38, 10)), ["0", "1"], ["0", "1"]),
        (["1", "0.0"], ["false", "true"], ["true", "false"]),
        (["2.50", "2.5", "2.500"], ["2.5", "2.50"], ["2.50", "2.5", "2.500"]),
        (["007", "1e2", "1,000"], ["7", "100", "1"], ["007", "1e2", "1,000"]),
        (["12345678901234567"], ["12345678901234568"], ["12345678901234567"]),
        (["2.50", "True", ".00"], [], ["2.50", "true", "0"]),  # hash buckets depend on these
    ],
)
def test_codes_are_compared_as_values_unless_they_differ(read, cells, listed, expected):
    values, indices = read(cells, as_text=True).categorical_column("x", listed)
    assert [values[index] for index in indices] == expected


def test_identifiers_are_exact(read):
    cells = ["12345678901234567", "12345678901234568", "7", "7.0", "007", "NA", "", "1e+15", "1000000000000000"]
    values, indices = read(cells, as_text=True).identifier_column("x")
    assert indices.tolist() == [0, 1, 2, 2, 3, 4, 4, 5, 5]
    assert values[4] == ""


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({"values": {"balanse": {"1": ""}}}, "values.balanse"),
        ({"columns": {"debt": "Schulden"}}, "columns.debt"),
        ({"columns": {"customer": "id"}, "values": {"id": {"1": ""}}}, "values.customer"),
    ],
)
def test_mapping_without_a_column_warns(read, settings, key):
    (warning,) = read(["1"], **settings).warnings
    assert key in warning


def test_unused_column_does_not_settle_the_decimal_mark(tmp_path):
    (tmp_path / "t.csv").write_text("x;icd\n1.500;250.1\n2.500;250.1\n")
    with pytest.raises(OperatorError, match="decimal = "):
        Table(tmp_path / "t.csv", ["x"], [])
    described = Table(tmp_path / "t.csv")
    described.summary("x")
    assert "decimal = " in described.warnings[0]


def test_two_digit_years_warn_of_their_century(read):
    assert "2068" in read(["01/02/55", "13/02/70"], date_format="%d/%m/%y").warnings[0]


@pytest.mark.parametrize("cells", [["0", "20240305", "20240306"], pa.array([0, 20240305, 20240306])])
def test_zero_among_dates_is_missing(read, cells):
    assert 'date_format = "%Y%m%d"' in read(cells).warnings[0]
    assert_numbers(read(cells, date_format="%Y%m%d"), [NAN, MARCH_5, MARCH_5 + 1])


def test_date_format_applies_by_most_values_not_by_the_first(read):
    with pytest.raises(OperatorError, match=r"line 2: x .*99991231"):
        read(["99991231", "20240305", "20240306"], date_format="%Y%m%d")
    assert_numbers(read(["20000102", "15000000", "300"], date_format="%Y%m%d"), [20000102, 15000000, 300])


@pytest.mark.parametrize(
    ("cells", "date_format", "days"),
    [
        (["29022024", "05032024"], "%d%m%Y", [-5, 0]),
        (["29022024", "5032024"], "%d%m%Y", [-5, 0]),
        (["12312023", "03052024"], "%m%d%Y", [-65, 0]),
        (["12.2023", "3.2024", "1.2020"], "%m.%Y", [-95, -4, -1525]),
        (["122023", "032024"], "%m%Y", [-95, -4]),
        (["2023.9", "2023.10", "2023.12"], "%Y.%m", [-186, -156, -95]),
    ],
)
def test_times_that_sort_wrongly_as_numbers_warn_until_their_format_is_set(tmp_path, cells, date_format, days):
    path = tmp_path / "t.csv"
    path.write_text("\n".join(["x", *cells]))
    assert f'"{date_format}"' in Table(path, [], [], times=["x"]).warnings[0]
    table = Table(path, [], [], ColumnMapping(Data("table", date_format=date_format)), times=["x"])
    assert ((table.time_column("x") - MARCH_5).tolist(), table.warnings) == (days, [])


@pytest.mark.parametrize(
    "cells", ["2019 2020", "202312 202401", "20121212 20240101", "45356 45400", "1 2 3", "0.5 1.25", "2023.09 2023.10"]
)
def test_times_that_sort_as_numbers_do_not_warn(tmp_path, cells):
    (tmp_path / "t.csv").write_text("\n".join(["x", *cells.split()]))
    assert Table(tmp_path / "t.csv", [], [], times=["x"]).warnings == []


def test_spark_timestamps_do_not_overflow(tmp_path):
    for name, day in (("a", datetime.datetime(2024, 3, 5)), ("b", datetime.datetime(9999, 12, 31))):
        pyarrow.parquet.write_table(pa.table({"x": [day]}), tmp_path / name, use_deprecated_int96_timestamps=True)
    assert_numbers(Table(tmp_path / "b", ["x"], []), [2932896])
    assert_numbers(Table(tmp_path, ["x"], []), [MARCH_5, 2932896])
