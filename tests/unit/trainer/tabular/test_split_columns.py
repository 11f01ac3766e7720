"""The split by listed columns, its fallback, the sides of copies, and the task's identity."""

import csv
import datetime as dt
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
import xlsxwriter

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import WarningLine
from appliance.task_types.tabular_options import find_privacy_conflict, parse_options
from appliance.trainer.tabular.task import tabular

COLUMNS = ["dose", "ward", "seen", "sick", "cost"]
SPLIT = {"columns": COLUMNS}
OPTIONS = {"label": "sick", "classes": ["no", "yes"], "numbers": ["tag"], "split": SPLIT}

pytestmark = pytest.mark.slow


def visits(count=300):
    """Return rows whose first feature, ``tag``, shows where each went."""
    rng = np.random.default_rng(0)
    return [
        {
            "tag": 1000 + index,
            "patient": f"p{index // 3}",
            "dose": round(rng.uniform(1, 9), 3),
            "ward": "abc"[rng.integers(3)],
            "seen": dt.date(2024, 1, 1) + dt.timedelta(int(rng.integers(366))),
            "sick": ["no", "yes"][rng.integers(2)],
            "cost": float(rng.integers(500, 900)) if index % 4 else None,
        }
        for index in range(count)
    ]


def without(rows, column):
    return [{name: cell for name, cell in row.items() if name != column} for row in rows]


def write_csv(path, rows, delimiter=","):
    with path.open("w", newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([rows[0], *(row.values() for row in rows)])


def write_german(path, rows):
    rows = [row | {"dose": str(row["dose"]).replace(".", ","), "seen": f"{row['seen']:%d.%m.%Y}"} for row in rows]
    write_csv(path, [{name.upper(): row[name] for name in reversed(row)} for row in reversed(rows)], ";")


def write_parquet(path, rows):
    rows = [row | {"dose": np.float32(row["dose"])} for row in rows]
    pyarrow.parquet.write_table(pa.Table.from_pylist(rows), path)


def write_workbook(path, rows):
    with xlsxwriter.Workbook(path, {"default_date_format": "yyyy-mm-dd"}) as book:
        sheet = book.add_worksheet()
        for number, cells in enumerate([rows[0], *(row.values() for row in rows)]):
            sheet.write_row(number, 0, cells)


@pytest.fixture
def load(tmp_path):
    def load(rows, write=write_csv, mode=ReadMode.INFERRED, site=None, **changes):
        write(tmp_path / "t", rows)
        options = {key: value for key, value in (OPTIONS | changes).items() if value is not None}
        return tabular(Data("table", tmp_path / "t", **(site or {})), options, tmp_path, mode)

    return load


def tags(samples):
    return Counter(samples.features[:, 0].int().tolist())


def warnings(task):
    return [note for note in task.notes if isinstance(note, WarningLine)]


@pytest.mark.parametrize("split", [{}, {"group": "patient"}, {"time": "seen"}, {"group": "patient", "time": "seen"}])
def test_sides_and_keys_do_not_depend_on_features_or_label(load, split):
    first = load(visits(), split=SPLIT | split, numbers=["tag", "dose"])
    other = load(visits(), split=SPLIT | split, label="cost", classes=None, categories={"ward": 4})

    assert 30 < len(first.held_out) < 90
    assert set(tags(other.held_out)) == {tag for tag in tags(first.held_out) if tag % 4}
    assert set(other.identity.validation.rows) == set(first.identity.validation.rows) - set(other.identity.unused)


@pytest.mark.parametrize("mode", [ReadMode.INFERRED, ReadMode.PRIVATE])
@pytest.mark.parametrize("site", [{}, {"decimal": ","}])
@pytest.mark.parametrize("write", [write_german, write_parquet, write_workbook])
def test_sides_do_not_depend_on_the_file_format(load, write, site, mode):
    split = {"columns": [name.title() for name in reversed(COLUMNS)], "copies": "together"}
    assert tags(load(visits(), write, mode, site, split=split).held_out) == tags(load(visits()).held_out)


def test_sides_do_not_depend_on_the_mapping(load):
    renamed = without([row | {"station": row["ward"]} for row in visits()], "ward")
    site = {"columns": {"ward": "station"}, "values": {"ward": {"a": "z"}}}
    assert tags(load(renamed, site=site).held_out) == tags(load(visits()).held_out)


def test_lacking_column_is_a_warning_unless_declared(load):
    rows = without(visits(), "ward")
    (warning,) = warnings(load(rows))
    assert "ward" in warning
    assert not warnings(load(rows, site={"columns": {"ward": False}}))
    with pytest.raises(OperatorError, match=r"split\.columns"):
        load(rows, split={"columns": ["ward"]})


@pytest.mark.parametrize("mode", [ReadMode.INFERRED, ReadMode.PRIVATE])
def test_lacking_group_needs_the_fallback(load, mode):
    rows = without(visits(), "patient")
    with pytest.raises(OperatorError, match="patient"):
        load(rows, mode=mode, split=SPLIT | {"group": "patient"})

    split = SPLIT | {"group": "patient", "fallback": True, "copies": "together"}
    task = load(rows, mode=mode, split=split)
    assert task.identity.uses_fallback
    assert tags(task.held_out) == tags(load(rows).held_out)

    grouped = load(visits(), mode=mode, split=split).identity
    assert not grouped.uses_fallback
    assert not set(grouped.training.groups) & set(grouped.validation.groups)


@pytest.mark.parametrize(("split", "overlaps"), [(SPLIT, False), (SPLIT | {"copies": "separate"}, True), (None, True)])
def test_copies_are_counted_and_share_a_side_in_new_studies(load, split, overlaps):
    task = load(visits() * 3, split=split)
    assert bool(tags(task.training) & tags(task.held_out)) == overlaps
    (warning,) = warnings(task)
    assert "600 of 900" in warning


def test_few_distinct_rows_are_on_both_sides_without_a_warning(load):
    rows = [{"tag": ord(row["ward"]), "sick": row["sick"]} for row in visits()]
    task = load(rows, split={"columns": ["tag", "sick"]})
    assert len(set(task.identity.training.rows) & set(task.identity.validation.rows)) == 6
    assert not warnings(task)


@pytest.mark.parametrize("copies", ["together", "separate"])
def test_with_privacy_a_removed_row_moves_no_other(load, copies):
    options = {"split": {"columns": ["ward", "sick"], "copies": copies}, "held_out": 0.5, "mode": ReadMode.PRIVATE}
    whole = tags(load(visits(), **options).held_out)
    del whole[1000]
    assert tags(load(visits()[1:], **options).held_out) == whole


def test_privacy_needs_a_rule_for_copies():
    assert "split.copies" in find_privacy_conflict(parse_options(OPTIONS))


def test_identity_of_a_shard_has_the_other_shards(load):
    first, second = (load(visits(), site={"shard": shard, "shards": 2}).identity for shard in range(2))
    assert set(first.other_training.rows) == set(second.training.rows)
    assert set(first.other_validation.rows) == set(second.validation.rows)


@pytest.mark.parametrize(
    "split",
    [
        {"columns": []},
        {"columns": ["sick"]},
        {"columns": ["a", "A"]},
        {"columns": ["a"], "fallback": True},
        {"group": "patient", "fallback": True},
        {"group": "patient", "copies": "together"},
    ],
)
def test_invalid_split_is_refused(split):
    with pytest.raises(OperatorError, match=r"task\.options\.split"):
        parse_options(OPTIONS | {"split": split})
