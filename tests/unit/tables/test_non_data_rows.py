"""Totals, titles and footers are left out and named. Rows of data never are."""

import random
import re

import pyarrow.csv
import pyarrow.parquet
import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.tables import table_file
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.table import Table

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


@pytest.mark.slow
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
        (HEADER + HEART + "NULL,heart,NULL,630.75\n" + HIP + "NULL,hip,NULL,970\nNULL,NULL,NULL,1600.75\n", [5, 9, 10]),
        (HEADER + HEART + "Subtotal,heart,185,630.75\n" + HIP + "Subtotal,hip,158,970\n" + TOTAL, [5, 9, 10]),
        (HEADER + "NULL,NULL,NULL,1600.75\n" + ROWS, [2]),
        (HEADER + ROWS + TOTAL + "Min,,33,60\nMax,all,80,510\nMedian,,57,265.25\n", [8, 9, 10, 11]),
        (HEADER + ROWS + "Mean,,57.2,266.79\nSD,,17.4,174.1\nN,,6,6\n", [8, 9, 10]),
        (HEADER + ROWS + ",,,1600.75\n,,,266.79\n", [8, 9]),
        (HEADER + ROWS + ",,,1601\n", [8]),
        ((HEADER + "------+----+---+----\n" + ROWS + "(6 rows)\n").replace(",", " | "), [2, 9]),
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


@pytest.mark.parametrize("cells", [",", "-,-", "NA,NA", "East,55"])
def test_total_that_does_not_add_up_is_kept_and_named(tmp_path, cells):
    assert read(tmp_path, f"{HEADER}{ROWS}Total,{cells},9999\n") == ([*COSTS, 9999], [8])


def test_row_below_a_final_total_is_kept_and_named(tmp_path):
    assert read(tmp_path, HEADER + ROWS + ",,,1600.75\n,,,\nPrinted by,jsmith,,1\n") == ([*COSTS, 1], [8, 10])
    assert read(tmp_path, HEADER + ROWS + TOTAL + "P7,hip,52,75\n") == ([*COSTS, 75], [8, 9])


def test_total_is_compared_with_the_decimal_setting(tmp_path):
    (tmp_path / "t.csv").write_text("p,cost\na,592\nb,1.075\nc,233\nd,987\ne,1.359\nSumme,4.246\n")
    table = Table(tmp_path / "t.csv", ["cost"], [], ColumnMapping(Data("table", decimal=",")))
    assert table.numeric_column("cost").tolist() == [592, 1075, 233, 987, 1359]


@pytest.mark.parametrize("label", ["Average", "ALL"])
def test_category_whose_row_equals_the_mean_is_data(tmp_path, label):
    for position in range(0, 13, 3):
        rows = [f"Good,{(36.9, 37.1, 37.3)[row % 3]},{(0.5, 0.7, 0.9)[row % 3]}\n" for row in range(12)]
        rows.insert(position, f"{label},37.1,0.7\n")
        assert len(read(tmp_path, "rating,cost,ph\n" + "".join(rows))[0]) == 13


def test_row_that_the_total_counts_is_no_subtotal(tmp_path):
    rows = "P1,hip,1,10,5\nP2,hip,2,20,6\nP3,ALL,3,NA,NA\n" + "".join(f"P{i},hip,{i},{i}0,{i}\n" for i in range(4, 9))
    content = f"id,ward,days,cost,visits\n{rows}Total,,36,330,41\n"
    assert len(read(tmp_path, content)[0]) == 8


def test_multiple_of_a_fixed_price_is_data(tmp_path):
    rows = ("Scope,L,100\n" * 12 + "Total knee,L,1200\n") * 3
    assert read(tmp_path, "procedure,side,cost\n" + rows) == (([100] * 12 + [1200]) * 3, [])


def test_header_with_unnamed_columns_is_no_title(tmp_path):
    (tmp_path / "t.csv").write_text("id,cost,,\nA,unknown,c,d\nB,1.5,c,d\nC,2.5,c,d\n")
    table = Table(tmp_path / "t.csv", ["cost"], [], ColumnMapping(Data("table", values={"cost": {"unknown": 0}})))
    assert table.numeric_column("cost").tolist() == [0, 1.5, 2.5]


def test_row_names_without_a_header_are_an_error_with_the_line(tmp_path):
    with pytest.raises(OperatorError, match="line 2 has 3 values"):
        read(tmp_path, '"a","cost"\n"1","b",5\n"2","b",6\n')


def test_file_with_a_footer_is_copied_in_batches(tmp_path, monkeypatch):
    monkeypatch.setattr(table_file, "BATCH_CELLS", 256)
    (tmp_path / "t.csv").write_text(HEADER + ROWS + "(6 rows)\n")
    file = Table(tmp_path / "t.csv", ["cost"], []).file
    monkeypatch.delattr(type(file), "_read")
    assert [batch["patient"].to_pylist() for batch in file.batches()] == [["P1", "P2"], ["P3", "P4"], ["P5", "P6"]]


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
