"""Totals, titles and footers are left out and named. Rows of data never are."""

import random
import re

import pyarrow.csv
import pyarrow.parquet
import pytest

from appliance.common.errors import OperatorError
from appliance.trainer.tabular.table import Table

HEADER = "patient,ward,age,cost\n"
HEART = "P1,heart,71,100.25\nP2,heart,64,200.5\nP3,heart,50,330\n"
HIP = "P4,hip,45,400\nP5,hip,80,510\nP6,hip,33,60\n"
ROWS, COSTS = HEART + HIP, [100.25, 200.5, 330, 400, 510, 60]
TOTAL = "Total,,343,1600.75\n"


def read(tmp_path, content):
    """Return the costs and the lines that warnings name, which must be the same for a study and for all columns."""
    path = tmp_path / "t.csv"
    path.write_text(content)
    table, described = Table(path, ["cost"], []), Table(path, ["cost"])
    assert table.warnings == described.warnings
    return described.numeric_column("cost").tolist(), [*map(int, re.findall(r"line (\d+)", str(table.warnings)))]


@pytest.mark.parametrize(
    ("content", "lines"),
    [
        (HEADER + ROWS + TOTAL, [8]),
        (HEADER + TOTAL + ROWS, [2]),
        (HEADER + ROWS + ',,,\nGrand Total,,,"$1,600.75"\n', [9]),
        (HEADER + ROWS + ",Summe:,,1600.75\n", [8]),
        (HEADER + ROWS + ",,,1600.75\n", [8]),
        (HEADER + ROWS + "Yhteensä,-,343,1600.75\n", [8]),
        (HEADER + ROWS + "Total,6 patients,57.2,1600.75\n", [8]),
        (HEADER + ROWS + TOTAL + "Average,,57.2,266.79\n", [8, 9]),
        (HEADER + HEART + ",heart Total,185,630.75\n" + HIP + ",hip Total,158,970\n" + TOTAL, [5, 9, 10]),
        (HEADER + HEART + ",heart,185,630.75\n" + HIP + ",hip,158,970\n,,343,1600.75\n", [5, 9, 10]),
        ("Costs 2024,,,\n,,,\n" + HEADER + ROWS, [1]),
        ("Costs 2024,,,\n" + HEADER + ROWS, [1]),
        ("Costs, by ward\nExported:,2024-03-05\n\n" + HEADER + ROWS, [1, 2]),
        (HEADER + ROWS + "\n(6 rows affected)\n\nCompletion time: 2024-03-05\n", [9, 11]),
        (HEADER + ROWS + "Source: billing, March\n", [8]),
        (HEADER + ROWS + TOTAL + ",,,\nAll amounts in EUR,,,\n", [10, 8]),
        (HEADER + "-------,----,---,----\n" + ROWS, [2]),
        (HEADER + HEART + HEADER + HIP, [5]),
    ],
)
def test_rows_that_are_not_data_are_left_out_and_named(tmp_path, content, lines):
    assert read(tmp_path, content) == (COSTS, lines)


@pytest.mark.parametrize(
    "row", ["Total,hip,52,75\n", "P7,total hip,52,75\n", "P7,,52,75\n", "Sum Ting,hip,,75\n", "P7,hip,343,75\n"]
)
def test_row_that_resembles_a_total_is_data(tmp_path, row):
    assert read(tmp_path, HEADER + ROWS + row)[0] == [*COSTS, 75]
    assert read(tmp_path, HEADER + HEART + row + HIP)[0] == [*COSTS[:3], 75, *COSTS[3:]]


@pytest.mark.parametrize("seed", range(3))
def test_categories_that_read_like_totals_are_data(tmp_path, seed):
    rng = random.Random(seed)
    wards, costs = ["total hip", "average", "eye", "heart", "skin"], [rng.randrange(1, 3) for _ in range(300)]
    rows = "".join(f"P{row},{rng.choice(wards)},{rng.randrange(2)},{cost}\n" for row, cost in enumerate(costs))
    assert read(tmp_path, HEADER + rows) == (costs, [])
    assert read(tmp_path, f"{HEADER}{rows}Total,,,{sum(costs)}\n") == (costs, [302])


def test_customer_named_total_gives_no_warning(tmp_path):
    assert read(tmp_path, HEADER + ROWS + "Total,hip,52,75\n")[1] == []


def test_total_that_does_not_add_up_is_kept_and_named(tmp_path):
    assert read(tmp_path, HEADER + ROWS + "Total,,,9999\n") == ([*COSTS, 9999], [8])


def test_few_rows_that_add_up_by_chance_are_data(tmp_path):
    assert read(tmp_path, "days,cost\n1,1\n2,2\n3,3\n6,6\n") == ([1, 2, 3, 6], [])


@pytest.mark.parametrize(
    ("content", "quoted"),
    [(HEADER + ROWS + "P7,hip\n", "line 8 .*P7,hip"), (HEADER + HEART + "Page 2\n" + HIP, "line 5 .*Page 2")],
)
def test_truncated_row_or_text_between_rows_is_an_error(tmp_path, content, quoted):
    with pytest.raises(OperatorError, match=quoted):
        read(tmp_path, content)


def test_locations_count_the_rows_that_are_left_out(tmp_path):
    with pytest.raises(OperatorError, match="line 11: cost"):
        read(tmp_path, "Costs\n\n" + HEADER + HEART + HEADER + HIP + "P7,hip,1,many\n")


def test_total_in_parquet_is_left_out(tmp_path):
    (tmp_path / "t.csv").write_text(HEADER + ROWS + TOTAL)
    pyarrow.parquet.write_table(pyarrow.csv.read_csv(tmp_path / "t.csv"), tmp_path / "t.parquet")
    table = Table(tmp_path / "t.parquet", ["cost"], [])
    assert table.numeric_column("cost").tolist() == COSTS
    assert "row 7" in table.warnings[0]
