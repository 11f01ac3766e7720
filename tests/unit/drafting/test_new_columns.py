"""The roles that ``study new`` gives to a table's columns: features, and the columns that decide the split."""

import random
from pathlib import Path
from unittest.mock import ANY

import pandas as pd
import pytest

from appliance.protocol.settings import Data
from appliance.tables.read_mode import ReadMode
from appliance.trainer.tabular.task import tabular
from tests.unit.drafting.new_helpers import DAYS, ROWS, draw, new, run, write_table

PERSONS = [row // 4 for row in range(ROWS)]
AGES = draw(lambda rng: rng.randrange(20, 90), seed=3)
PERSON_AGES = [AGES[person] for person in PERSONS]
JOBS = draw(lambda rng: rng.choice(["clerk", "smith"]), seed=4)
VISITS = random.Random(0).sample(range(10_000, 90_000), ROWS)

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)


def features(options):
    return {*options.get("numbers", ()), *options.get("categories", ())}


def validation_rows(options, mode=ReadMode.INFERRED):
    """Return the values of x in the validation set."""
    task = tabular(Data("table", Path("t.csv")), options, Path(), mode)
    return sorted(task.held_out.features[:, 0].tolist())


@pytest.mark.parametrize("key", [{}, {"patient": PERSONS}, {"zper": PERSONS}], ids=["none", "named", "unnamed"])
@pytest.mark.parametrize(
    "variant", ["--exclude age", "--feature x", "--label age", "--category age --hash-categories --model trees"]
)
def test_studies_of_one_table_validate_on_the_same_rows(key, variant):
    write_table({"age": PERSON_AGES, "job": JOBS, **key})
    first, _ = new()
    second, _ = new("--force", *variant.split())

    assert first != second
    assert validation_rows(first) == validation_rows(second)


@pytest.mark.parametrize(
    ("columns", "group"),
    [
        ({"encounter_id": VISITS, "patient_nbr": PERSONS}, "patient_nbr"),
        ({"patient_id": range(1, ROWS + 1)}, "patient_id"),
        ({"id": VISITS}, "id"),
        ({"user_id": PERSONS, "patient_id": VISITS}, "patient_id"),
        ({"user_id": PERSONS, "event_uuid": VISITS}, "user_id"),
        ({"patient_uid": PERSONS}, "patient_uid"),
        ({"id": [row // 2 for row in range(ROWS)], "mrn": PERSONS}, "mrn"),
        ({"uniquepid": [f"002-{10_000 + person}" for person in PERSONS]}, "uniquepid"),
        ({"nurse_id": PERSONS}, None),
        ({"doctor_id": PERSONS}, None),
        ({"main_dx": [f"I{person}" for person in VISITS]}, None),
        ({"id": PERSONS}, "id"),
        ({"id": VISITS, "zper": [125_000 + 7 * person for person in PERSONS], "age": PERSON_AGES}, "id"),
        ({"who": [f"P{person}" for person in PERSONS], "age": PERSON_AGES}, None),
        ({"id": range(1, ROWS + 1)}, "id"),
        ({"record_id": range(1, ROWS + 1)}, "record_id"),
        ({"EmployeeNumber": range(1, ROWS + 1)}, "EmployeeNumber"),
        ({"ManagerID": PERSONS, "EmpID": VISITS}, "EmpID"),
        ({"image_id": VISITS, "lesion_id": VISITS}, "lesion_id"),
        ({"lesion_id": VISITS, "patient_id": PERSONS}, "patient_id"),
        ({"subject": JOBS}, None),
        ({"score": PERSONS, "squared": [person**2 for person in PERSONS]}, None),
        ({"year": PERSONS, "rain": PERSON_AGES}, None),
        ({"ratio": draw(lambda rng: rng.choice(["Missing", rng.random()]))}, None),
        ({"patient_id": [*VISITS[:100], *[""] * 100]}, None),
        ({"patient_id": [*VISITS[:100], *[0] * 100]}, None),
    ],
)
def test_only_an_identifier_becomes_the_group(columns, group):
    write_table(columns)
    options, _ = new()

    assert options["split"].get("group") == group
    assert group not in features(options)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("n", range(1, ROWS + 1)),
        ("N", random.Random(0).sample(range(ROWS), ROWS)),
        ("Unnamed: 0", VISITS),
        ("row_id", VISITS),
        ("Unnamed: 0.1", VISITS),
        ("index", VISITS),
        ("n", [*range(1, 50), *range(51, ROWS + 2)]),
        ("position", sorted(random.Random(0).sample(range(6 * ROWS), ROWS))),
        ("Sr No", [*range(2, ROWS + 1), ""]),
        ("key", [f"Row{row}" for row in range(ROWS)]),
        ("_fivetran_synced", DAYS),
        ("rownames", VISITS),
        ("index", [*range(100), *range(100)]),
        ("", range(ROWS)),
        ("stand", ["2024-05-31"] * ROWS),
        ("export_date", [20240531] * ROWS),
        ("extracted_at", DAYS),
    ],
)
def test_row_number_or_export_date_is_not_used(name, values):
    write_table({name: values})
    options, _ = new()

    assert options["split"] == {"columns": ["x", "y"], "copies": "together"}
    assert features(options) == {"x"}


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("written", [f"2024-05-31 02:00:{person:02}" for person in PERSONS]),
        ("cut", ["2024-05-30", "2024-05-31"] * 100),
        ("last_updated", DAYS),
        ("dw_insert_date", DAYS),
        ("load_id", [771, 772] * 100),
    ],
)
def test_column_that_may_describe_the_export_does_not_decide(name, values):
    write_table({name: values})
    options, _ = new()

    assert options["split"]["columns"] == ["x", "y"]


def test_name_alone_does_not_remove_a_feature():
    columns = {"extraction_time": AGES, "exported": [0, 0, 1, 1] * 50, "line_number": [1, 2, 3, 1] * 50}
    write_table(columns)
    options, _ = new()

    assert features(options) == {"x", *columns}


def test_measurements_are_numbers_and_keys_of_stays_are_not():
    measurements = {"diag": [age / 10 for age in AGES], "dx1": [visit / 123 for visit in VISITS]}
    write_table({**measurements, "patientunitstayid": VISITS})
    options, _ = new()

    assert options["numbers"] == ["x", *measurements]


def test_next_export_keeps_the_split_or_names_the_earlier_study():
    write_table({"age": AGES})
    first, _ = new()
    Path("s.toml").rename("earlier.toml")
    Path("other.toml").write_bytes(b"\xff")

    write_table({"age": ["see note", *AGES[1:]]})
    second, output = new()
    assert second["split"] == first["split"]
    assert "earlier.toml" not in output

    Path("s.toml").unlink()
    write_table({"age": AGES, "job": JOBS})
    _, output = new()
    assert "earlier.toml" in output
    assert "earlier.toml" not in new("--label", "job", "--force")[1]


def test_time_split_does_not_depend_on_the_missing_labels():
    write_table({"day": sorted(DAYS), "age": [*[""] * 100, *AGES[100:]]})
    first, _ = new("--time", "day")
    second, _ = new("--force", "--time", "day", "--label", "age")

    assert validation_rows(first) == validation_rows(second)


def test_copies_are_counted_beside_a_group():
    write_table({"patient": PERSONS, "x": PERSON_AGES})
    _, output = new()

    assert "100 of 200" in output


def test_index_of_a_filtered_frame_is_not_used():
    write_table({})
    pd.read_csv("t.csv").query("x > 0.5").to_parquet("t.parquet")
    options, _ = new(data="t.parquet")

    assert "__index_level_0__" not in str(options)


@pytest.mark.parametrize(
    ("name", "codes"),
    [
        ("discharge_disposition_id", range(1, 26)),
        ("reason", [*range(390, 490), "250.01", "V57", "V45", "E888"]),
        ("primary_diagnosis", [401.1, 250.01, "V57"]),
        ("race_cd", [-9, 1, 2]),
    ],
)
def test_codes_are_a_category_without_a_warning(name, codes):
    rows = 1000
    values = draw(lambda rng: rng.choice(codes), rows)
    write_table({"x": AGES * 5, "y": JOBS * 5, name: values})
    options, output = new("--class", "clerk", "--class", "smith", "--hash-categories", "--exclude", "x")

    assert name in options["categories"]
    assert name not in output.partition("Warning")[2]


def test_options_choose_the_features_their_types_and_the_split():
    write_table({"stage": [1, 1, 2, 3] * 50, "ward_id": [1, 2, 2, 1] * 50, "home": PERSONS, "day": DAYS})
    command = "--category STAGE --number ward_id --exclude day --group home --time day"
    options, _ = new(*command.split())

    assert options["numbers"] == ["x", "ward_id"]
    assert options["categories"] == {"stage": ["1", "2", "3"]}
    assert options["split"] == {"group": "home", "time": "day", "columns": ANY}
    assert validation_rows(options)


def test_no_group_keeps_a_suspected_key_as_a_feature():
    write_table({"zper": PERSONS, "age": PERSON_AGES})
    options, _ = new("--no-group")

    assert "group" not in options["split"]
    assert "zper" in features(options)


@pytest.mark.parametrize(
    "options",
    [
        "--exclude typo",
        "--group typo",
        "--group y",
        "--group site",
        "--time job",
        "--number job",
        "--feature job --exclude job",
        "--category x --number x",
    ],
)
def test_unusable_column_option_writes_nothing(options):
    write_table({"job": JOBS, "site": ["A"] * ROWS})
    run("study", "new", "s", "--label", "y", "--data", "t.csv", *options.split(), status=1)

    assert not Path("s.toml").exists()


def test_table_without_the_group_gets_a_fallback():
    write_table({"patient": PERSONS, "age": AGES}, "u.csv")
    write_table({})
    options, _ = new("--data", "t.csv", data="u.csv")

    assert options["split"] == {"group": "patient", "fallback": True, "columns": ["x", "y"], "copies": "together"}
    assert validation_rows(options)


@pytest.mark.parametrize("columns", [{}, {"patient": PERSONS}, {"x": [0, 0, 1, 1] * 50}])
def test_generated_options_suit_epsilon(columns):
    write_table(columns)
    options, _ = new()

    assert 20 < len(validation_rows(options, ReadMode.PRIVATE)) < 70
