"""Bare numbers in a column that a study takes as dates."""

import datetime
import tomllib

import pandas as pd
import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.read_mode import ReadMode
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.feature_encoder import read_table
from appliance.trainer.tabular.schema_check import format_report

pytestmark = pytest.mark.slow

ROWS = 200
SERIALS = [45292 + row * 7 % 90 for row in range(ROWS)]
DATES = [datetime.date(1899, 12, 30) + datetime.timedelta(days=serial) for serial in SERIALS]
DAYS = [(date - datetime.date(1970, 1, 1)).days for date in DATES]
EXCEL = {"scale": {"visit": {"date": 1}}, "offset": {"visit": {"date": -25569}}}
DECLARED = {"expect": {"visit": {"unit": "date"}}}
MODES = pytest.mark.parametrize("mode", ReadMode)


def write(path, visits):
    stays = [f"{row * 11 % 30} days" for row in range(ROWS)]
    frame = pd.DataFrame({"visit": visits, "stay": stays, "y": [row % 7 % 2 for row in range(ROWS)]})
    if path.suffix == ".csv":
        frame.to_csv(path, index=False)
    else:
        frame.to_parquet(path)
    return path


def read(path, options, mode=ReadMode.INFERRED, times=(), **settings):
    options = parse_options({"label": "y", "classes": ["0", "1"], "numbers": ["visit"], **options})
    return read_table(path, options, ColumnMapping(Data("table", path, **settings)), mode, times=times)


@MODES
@pytest.mark.parametrize("name", ["t.csv", "t.parquet"])
def test_serial_dates_are_refused_until_the_site_converts_them(tmp_path, name, mode):
    path = write(tmp_path / name, SERIALS)
    with pytest.raises(OperatorError, match=r"offset\.visit\.date"):
        read(path, DECLARED, mode)
    assert read(path, DECLARED, mode, **EXCEL).numeric_column("visit").tolist() == DAYS


@MODES
def test_dates_are_read_unless_the_site_still_converts_them(tmp_path, mode):
    path = write(tmp_path / "t.csv", DATES)
    assert read(path, DECLARED, mode).numeric_column("visit").tolist() == DAYS
    with pytest.raises(OperatorError, match=r"offset\.visit\.date"):
        read(path, DECLARED, mode, **EXCEL)


def test_empty_column_and_dates_in_a_numeric_format_need_no_conversion(tmp_path):
    read(write(tmp_path / "t.csv", [None] * ROWS), DECLARED)
    path = write(tmp_path / "t.csv", [date.strftime("%Y%m%d") for date in DATES])
    assert read(path, DECLARED, date_format="%Y%m%d").numeric_column("visit").tolist() == DAYS


def test_study_without_the_unit_reads_numbers_as_before(tmp_path):
    assert read(write(tmp_path / "t.csv", SERIALS), {}, **EXCEL).numeric_column("visit").tolist() == SERIALS


@MODES
def test_dates_that_a_study_takes_as_plain_numbers_are_read_with_a_warning(tmp_path, mode):
    path = write(tmp_path / "t.csv", DATES)
    table = read(path, {"numbers": ["visit", "stay"]}, mode)
    assert table.numeric_column("visit").tolist() == DAYS
    assert not read(path, DECLARED, mode).undeclared_dates

    options = parse_options({"label": "y", "classes": ["0", "1"], "numbers": ["visit", "stay"]})
    [warning] = [line for line in format_report(table, options) if getattr(line, "is_guess", False)]
    assert "expect.visit.unit" in warning


def test_split_that_starts_at_a_date_takes_its_column_as_dates(tmp_path):
    path = write(tmp_path / "t.csv", SERIALS)
    options = {"numbers": ["stay"], "split": {"time": "visit", "start": "2024-03-01"}}
    with pytest.raises(OperatorError, match=r"offset\.visit\.date"):
        read(path, options, times=["visit"])
    assert read(path, options, times=["visit"], **EXCEL).time_column("visit").tolist() == DAYS


@pytest.mark.parametrize("template", [[], ["--template", "statistics", "--term", "visit", "--term", "stay"]])
def test_draft_declares_dates_but_not_durations(tmp_path, monkeypatch, template):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    write(tmp_path / "t.csv", DATES)

    result = CliRunner().invoke(
        main, ["study", "new", "s", "--data", "table:t.csv", "--label", "y", "--yes", *template]
    )
    assert result.exit_code == 0, result.output
    assert tomllib.loads((tmp_path / "s.toml").read_text())["task"]["options"]["expect"] == DECLARED["expect"]
