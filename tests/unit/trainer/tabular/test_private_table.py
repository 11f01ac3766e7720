"""With differential privacy, no row affects how another is read, and no default misreads a file silently."""

import datetime
import random
from collections import Counter

import joblib
import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
import xlsxwriter
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.common.small_counts import MAX_INVALID_ROWS
from appliance.protocol.settings import Data, Machine, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.read_mode import ReadMode
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.process.study_session import create_trainer, load_site_task
from appliance.trainer.tabular.dataset import read_dataset, validation_mask
from appliance.trainer.tabular.schema_check import match_report
from appliance.trainer.tabular.task import tabular
from tests.unit.trainer.tabular.predict_helpers import run

pytestmark = pytest.mark.slow

OPTIONS = {"label": "y", "classes": ["0", "1"], "numbers": ["x"]}
HEADER = ["town", "amount", "rate", "day", "code", "y"]
ODD_TEXTS = [
    *"950.5 950,5 1.234 1,234 1.234.567 1,234.5 12% 1e3% $5 5€ (7) +5 5. .5 1e999 -1e9999 inf -nan true NA 0 9".split(),  # noqa: SIM905
    *"13/01/2024 01/13/2024 9999-12-31 2024-02-30 0000-00-00 20240305 10:00:00 P999999999999999D ٣ 10²".split(),  # noqa: SIM905
    *["", " -   ", "-", "---", "Total", "Crème", "a;b|c\td,e", 'say "a"', "two\nlines", "9" * 400, "\ufeff1", *HEADER],
]
ODD_CELLS = [1.234, 1e-7, 1e300, True, datetime.datetime(2024, 3, 5, 10, 30), datetime.time(10, 30)]
ODD_LINES = [b'"open', b'a,"b"c', b'a, "b"', b"\x81\xff", b"\0" * 3000, b"a;b|c\td," * 9000, b"sep=|", b"Note: a", b" "]


def samples(path, options, mode, **settings):
    """Return the multiset of rows, each with its side of the split."""
    task = tabular(Data("table", path, **settings), options, path.parent, mode)
    return Counter(
        (side, row.tobytes(), target)
        for side, part in enumerate((task.training, task.held_out))
        for row, target in zip(part.features.numpy(), part.targets.tolist(), strict=True)
    )


def write(path, rows, kind, encoding):
    if kind == "xlsx":
        with xlsxwriter.Workbook(path, {"default_date_format": "yyyy-mm-dd hh:mm"}) as book:
            sheet = book.add_worksheet()
            for index, row in enumerate([["Export"], HEADER, *rows]):
                sheet.write_row(index, 0, row)
    elif kind == "parquet":
        pyarrow.parquet.write_table(pa.table([*zip(*rows, strict=True)], HEADER), path)
    else:
        lines = [
            row if isinstance(row, bytes) else csv_line(row, kind, encoding) for row in [["Export"], HEADER, *rows]
        ]
        path.write_bytes(b"\n".join(lines))
    return path


def csv_line(row, separator, encoding):
    cells = ['"' + cell.replace('"', '""') + '"' if {*cell} & {separator, '"', "\n"} else cell for cell in row]
    return separator.join(cells).encode(encoding, "replace")


def random_table(rng, kind):
    """Return valid rows, a study's options, and the site's settings."""
    mark, date_format = rng.choice(".,"), rng.choice(["%Y-%m-%d", "%d/%m/%Y", "%m/%d/%Y", "%Y%m%d"])
    settings = {} if (kind, mark) == (",", ".") else {"decimal": mark}
    settings |= {} if date_format == "%Y-%m-%d" else {"date_format": date_format}
    settings |= rng.choice([{}, {"values": {"amount": {"9": ""}, "day": {"9999-12-31": "2030-01-01"}}}])
    unit, rows = rng.choice(["", "%", " €"]), []
    for _ in range(60):
        day = datetime.date(2024, rng.randint(1, 12), rng.randint(1, 12))
        amount, rate = f"{rng.uniform(10, 99):.3f}", f"{rng.randrange(7)}{mark}5{unit}"
        cells = (
            [float(amount), rate, day, day] if kind == "xlsx" else [amount, rate, day.strftime(date_format), str(day)]
        )
        rows.append([rng.choice(["Köln", "Bonn", ""]), *cells, rng.choice("01")])
    options = {"label": "y", "numbers": HEADER[1:4], "categories": {"town": 4096, "code": 4096}}
    options |= rng.choice([{"classes": ["0", "1"]}, {"range": [0, 5]}])
    options |= rng.choice([{}, {"split": {"group": "code"}}, {"split": {"time": "day", "start": "2024-09-01"}}])
    return rows + rows[:5], options, settings


@pytest.mark.ci_cases(",-4", ";-0", ";-1", ";-2", "parquet-5")
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("kind", [",", ";", "\t", "xlsx", "parquet"])
def test_one_odd_row_changes_no_other_row_and_does_not_stop_training(tmp_path, kind, seed):
    rng, path, encodings = random.Random(f"{kind}{seed}"), tmp_path / "table", ["utf-8", "cp1252"]
    (rows, options, settings), encoding = random_table(rng, kind), rng.choice(encodings)
    settings["encoding"] = encoding
    before = samples(write(path, rows, kind, encoding), options, ReadMode.PRIVATE_STRICT, **settings)
    assert before == samples(path, options, ReadMode.INFERRED, **settings), "a running study must keep its split"
    for _ in range(12):
        choices = ODD_TEXTS + ODD_CELLS * (4 * (kind == "xlsx"))
        odd = [rng.choice(choices) if rng.random() < 0.5 else cell for cell in rng.choice(rows)]
        odd = HEADER if rng.random() < 0.05 else odd
        if len(kind) == 1:
            odd = rng.choice(ODD_LINES) if rng.random() < 0.3 else csv_line(odd, kind, rng.choice(encodings))
        index = rng.choice([0, rng.randrange(len(rows)), len(rows)])
        write(path, [*rows[:index], odd, *rows[index:]], kind, encoding)
        after = samples(path, options, ReadMode.PRIVATE, **settings)
        assert not before - after, odd
        assert (after - before).total() <= 1, odd


def read(tmp_path, cells, separator=";", mode=ReadMode.PRIVATE, **settings):
    lines = [csv_line(row, separator, "utf-8") for row in [["x", "y"], *([cell, "1"] for cell in cells)]]
    (path := tmp_path / "table.csv").write_bytes(b"\n".join(lines))
    return read_dataset(path, parse_options(OPTIONS), ColumnMapping(Data("table", path, **settings)), mode)


@pytest.mark.parametrize(
    ("separator", "cells", "settings", "expected"),
    [
        (";", ["38.250", "1,5"], {"decimal": ","}, [38250, 1.5]),
        (";", ["38.250", "0.125"], {"decimal": "."}, [38.25, 0.125]),
        (",", ["38.250", "1,5"], {"decimal": ","}, [38250, 1.5]),
        (",", ["38,250", "1.5"], {"decimal": "."}, [38250, 1.5]),
        (",", ["€38.250", "7"], {"decimal": ","}, [38250, 7]),
        (",", ["02/01/1970", "13/01/1970"], {"date_format": "%d/%m/%Y"}, [1, 12]),
        (",", ["01.02.1970", "01.13.1970"], {"date_format": "%m.%d.%Y"}, [1, 12]),
        (",", [" -   ", "(5)"], {"values": {"x": {"-": 0}}}, [0, -5]),
    ],
)
def test_file_that_needs_a_setting_is_rejected_with_its_key(tmp_path, separator, cells, settings, expected):
    with pytest.raises(OperatorError, match=rf"line \d: x .*{next(iter(settings))}"):
        read(tmp_path, cells * 20, separator)
    assert read(tmp_path, cells, separator, ReadMode.PRIVATE_STRICT, **settings).features[:, 0].tolist() == expected


@pytest.mark.parametrize(
    ("usual", "odd", "settings"),
    [
        ("38.250", "950.5", {"decimal": ","}),
        ("05/03/2024", "03/25/2024", {"date_format": "%d/%m/%Y"}),
        ("20240305", "0", {"date_format": "%Y%m%d"}),
        ("5", "20240305", {"date_format": "%Y%m%d"}),
        ("12%", "12", {}),
        ("$12", "12 €", {}),
        ("5", "unknown", {}),
    ],
)
def test_invalid_rows_fail_a_check_and_stop_training_only_if_many(tmp_path, usual, odd, settings):
    cells = [usual] * 30 + [odd] * MAX_INVALID_ROWS
    assert any(note.startswith("WARNING") and "line 32" in note for note in read(tmp_path, cells, **settings).notes)
    for rows, mode in ((cells[:31], ReadMode.PRIVATE_STRICT), ([*cells, odd], ReadMode.PRIVATE)):
        with pytest.raises(OperatorError, match="line 32"):
            read(tmp_path, rows, mode=mode, **settings)


@pytest.mark.parametrize(
    ("other", "is_warned"), [("950", True), (".", True), ("(1.200)", True), ("1.200 950.5", False), ("0.125", False)]
)
def test_default_point_causes_a_warning_if_it_may_separate_thousands(tmp_path, other, is_warned):
    dataset = read(tmp_path, ["38.250", *other.split()], ",", ReadMode.PRIVATE_STRICT)
    assert dataset.features[0, 0] == 38.25
    assert any("decimal =" in note for note in dataset.notes) == is_warned


def test_mapped_codes_do_not_confirm_the_default_point(tmp_path):
    dataset = read(tmp_path, ["38.250", "-9.9", "-9.9"], ",", ReadMode.PRIVATE_STRICT, values={"x": {"-9.9": ""}})
    assert any("decimal =" in note for note in dataset.notes)


def test_split_of_a_tiny_table_is_unaffected_by_another_row(tmp_path):
    datasets = [read(tmp_path, map(str, range(size))) for size in (3, 4)]
    for seed in range(20):
        one, other = (validation_mask(each, parse_options(OPTIONS), seed, ReadMode.PRIVATE) for each in datasets)
        assert one.tolist() == other[:-1].tolist()


@pytest.mark.parametrize("label", [{"classes": ["0", "1"]}, {"range": [0, 5]}], ids=["classes", "regression"])
def test_table_without_any_label_gives_empty_sets(tmp_path, label):
    path = tmp_path / "table.csv"
    path.write_text("x,y\n" + "0.5,\n0.7,\n" * 50)
    task = TaskSettings("tabular", "d", options={"label": "y", "numbers": ["x"], **label})
    study = Study("s", task=task, rounds=Rounds(last=1), privacy=Privacy("sealed", epsilon=1.0))

    loaded, _ = load_site_task(study, {"d": Data("table", path)}, tmp_path, None, node="a", strict=False, history=None)
    assert (len(loaded.training), len(loaded.held_out)) == (0, 0)


def test_regression_without_any_label_is_not_advised_to_list_classes(tmp_path):
    path = tmp_path / "table.csv"
    path.write_text("x,y\n" + "0.5,\n0.7,\n" * 50)
    task = TaskSettings("tabular", "d", options={"label": "y", "numbers": ["x"], "range": [0, 5]})
    report = match_report(task, Data("table", path), ReadMode.PRIVATE)
    assert "classes =" not in " ".join(report.lines)


def test_total_with_a_label_is_data_and_fails_a_check(tmp_path):
    path, options = tmp_path / "table.csv", {"label": "y", "numbers": ["x"], "range": [0, 99]}
    rows = "name,x,y\n" + "".join(f"n{n},{n},{2 * n}\n" for n in range(40))
    path.write_text(f"{rows}Total,780,\n")
    assert samples(path, options, ReadMode.PRIVATE_STRICT).total() == 40
    path.write_text(f"{rows}Total,780,1560\n")
    assert samples(path, options, ReadMode.PRIVATE).total() == 41
    with pytest.raises(OperatorError, match="line 42"):
        samples(path, options, ReadMode.PRIVATE_STRICT)


def test_quotes_that_enclose_rows_are_rejected(tmp_path):
    (path := tmp_path / "table.csv").write_text('name,x,y\n"a,1,0\nb,2,1\nc",3,0\n' + "d,4,1\n" * 40)
    with pytest.raises(OperatorError, match="line 2"):
        samples(path, OPTIONS, ReadMode.PRIVATE)


@pytest.mark.parametrize(
    ("column", "settings"),
    [
        (np.arange(40) + 0.125, {"decimal": ","}),
        (np.arange(40) + 0.125, {"decimal": ",", "values": {"x": {"1.125": ""}}}),
        (np.arange(40) % 9 + 20240301, {"date_format": "%Y%m%d"}),
        (np.arange(40).astype("datetime64[D]"), {"values": {"x": {"1970-01-02": "", "1970-01-03": "2000-01-01"}}}),
        (np.arange(40) > 9, {"values": {"x": {"true": 5}}}),
    ],
)
def test_typed_column_is_read_as_without_privacy(tmp_path, column, settings):
    pyarrow.parquet.write_table(pa.table({"x": column, "y": np.arange(40) % 2}), path := tmp_path / "table")
    expected = samples(path, OPTIONS, ReadMode.INFERRED, **settings)
    assert samples(path, OPTIONS, ReadMode.PRIVATE_STRICT, **settings) == expected


@pytest.fixture
def amounts(tmp_path):
    """A file whose decimal mark only another column shows."""
    path = tmp_path / "amounts.csv"
    path.write_text("x;rate;y\n" + "".join(f"38.{100 + n};{n % 7},5;{n % 2}\n" for n in range(300)))
    return path


def test_private_trainer_keeps_the_declared_mark_and_logs_the_odd_row(tmp_path, amounts, caplog):
    amounts.write_text(amounts.read_text() + "950.5;1,5;0\n")
    task = TaskSettings("tabular", "d", options=OPTIONS)
    study = Study("s", task=task, rounds=Rounds(last=1), privacy=Privacy("sealed", epsilon=1.0))
    arguments = study, {"d": Data("table", amounts, decimal=",")}, Machine(), tmp_path, None
    assert np.nanmin(create_trainer(*arguments).task.training.features.numpy()) > 38_000
    assert any(record.levelname == "WARNING" and "line 302" in record.message for record in caplog.records)
    with pytest.raises(OperatorError, match="line 302"):
        create_trainer(*arguments, strict=True)


def test_prediction_warns_without_the_setting_and_keeps_the_format(tmp_path, amounts):
    options, data = OPTIONS | {"numbers": ["x", "rate"], "hidden": []}, Data("table", amounts, decimal=",")
    assert "decimal =" in str(run(amounts, tmp_path / "undeclared.csv", options, mode=ReadMode.PRIVATE_STRICT))
    run(amounts, tmp_path / "out.csv", options, data=data, mode=ReadMode.PRIVATE_STRICT)
    run(amounts, tmp_path / "inferred.csv", options)
    assert (tmp_path / "out.csv").read_bytes() == (tmp_path / "inferred.csv").read_bytes()
    amounts.write_text("x;rate\n38.250;1\n9.5;1\n")
    with pytest.raises(OperatorError, match="line 3"):  # one row must not override the declared mark
        run(amounts, tmp_path / "wrong.csv", options, data=data, mode=ReadMode.PRIVATE_STRICT)


def test_simulation_takes_the_setting_as_a_flag(tmp_path, amounts):
    (study := tmp_path / "s.toml").write_text(
        'name = "s"\nrounds.last = 1\nprivacy.epsilon = 1\n[task]\nname = "tabular"\n'
        'options = { label = "y", classes = [0, 1], numbers = ["x", "rate"] }\n'
    )
    command = ["simulate", str(study), "--sites", "3", "--data", f"table:{amounts}"]
    with joblib.parallel_config("threading"):
        assert "--decimal" in CliRunner().invoke(main, command).stderr
        assert CliRunner().invoke(main, [*command, "--decimal", ","]).exit_code == 0
