"""``study new`` writes studies that ``check`` accepts, and says what it inferred."""

import random
import tomllib
from pathlib import Path

import pyarrow.csv
import pyarrow.parquet
import pytest

from appliance.study_setup.study_file import load_study
from tests.unit.drafting.new_helpers import (
    CONFIG,
    DAYS,
    ROWS,
    _in_empty_directory,  # noqa: F401 - a fixture
    draw,
    make_cluster,
    new,
    run,
    write_table,
)

pytestmark = pytest.mark.slow


COLUMNS = [
    ("income", random.Random(0).sample(range(20_000, 900_000), ROWS), "number"),
    ("number of children", draw(lambda rng: rng.randrange(5)), "number"),
    ("age", draw(lambda rng: rng.randrange(18, 90)), "number"),
    ("paid", draw(lambda rng: f"{rng.uniform(0, 99):.2f}".replace(".", ",")), "number"),
    ("opened", DAYS, "number"),
    ("job", draw(lambda rng: rng.choice(["Smith", "Clerk"])), ["Clerk", "Smith"]),
    ("job", ["Smith"] * 100 + ["smith "] * 9 + ["Clerk"] * 90 + ["Mayor"], ["Clerk", "Smith"]),
    ("flag", draw(lambda rng: rng.choice(["x", ""])), ["x"]),
    ("type_id", draw(lambda rng: rng.choice([2, 10])), ["2", "10"]),
    ("town", draw(lambda rng: f"town {rng.randrange(40)}"), 256),
    ("n", range(1, ROWS + 1), None),
    ("n", draw(lambda rng: rng.randrange(10**9, 10**10)), None),
    ("n", draw(lambda rng: f"A{rng.getrandbits(40):x}"), None),
    ("customerID", draw(lambda rng: rng.randrange(50)), None),
    ("patient", draw(lambda rng: rng.choice("ABCDEFGH")), None),
    ("note", draw(lambda rng: " ".join(rng.choices(["was", "seen", "felt", "well"], k=9))), None),
    ("site", ["A"] * ROWS, 32),
    ("dose", [0] * ROWS, "number"),
    ("phone", [""] * ROWS, None),
    ("blank", ["", "NA"] * (ROWS // 2), "number"),
    ("dirty", ["about 3", *draw(lambda rng: rng.randrange(50) / 2, ROWS - 1)], None),
    ("X ", draw(lambda rng: rng.random()), None),
]


@pytest.mark.parametrize(("name", "values", "expected"), COLUMNS, ids=[name for name, _, _ in COLUMNS])
def test_column_is_inferred_or_left_out_by_name(name, values, expected):
    write_table({"other": draw(lambda rng: rng.random(), seed=2), name: values})
    options, _ = new()
    assert ("number" if name in options["numbers"] else options.get("categories", {}).get(name)) == expected
    assert name.strip() in Path("s.toml").read_text()


@pytest.mark.parametrize(
    ("labels", "options", "classes"),
    [
        (["Yes", "Yes", "Yes", "No"], (), ["No", "Yes"]),
        (["legit", "legit", "legit", "bad"], (), ["bad", "legit"]),
        (["legit", "bad", "bad", "bad"], (), ["bad", "legit"]),
        (["Dead", "Dead", "Dead", "Alive"], (), ["Alive", "Dead"]),
        (["1.0", "1", "0", "1"], (), ["0", "1"]),
        ([10, 2, 1, 2], (), ["1", "2", "10"]),
        ([10, 2, 1, 2], ("--regression",), None),
        (range(20), (), None),
        (range(20), ("--classification",), [*map(str, range(20))]),
        ([0.5, 1.5, 2.5, 3.5], (), None),
        (["a"], ("--class", "b", "--class", "a"), ["b", "a"]),
        (["None", "mild"], ("--class", "None", "--class", "mild"), ["None", "mild"]),
    ],
)
def test_label_gives_classes_with_the_positive_last_or_regression(labels, options, classes):
    write_table({"y": [*labels] * (ROWS // len(labels))})
    assert new(*options)[0].get("classes") == classes
    assert load_study(Path("s.toml")).rounds.watch == ("loss" if classes else "R2")


@pytest.mark.parametrize(
    ("labels", "options", "remedy"),
    [
        (["a"] * ROWS, (), "--class"),
        ([""] * ROWS, (), "--label"),
        ([f"p{row}" for row in range(ROWS)], (), "--label"),
        (["a", "b"] * (ROWS // 2), ("--regression",), "line 2"),
        (["a", "b"] * (ROWS // 2), ("--class", "a", "--class", "c"), "--class"),
        (["unknown", *range(ROWS - 1)], (), "line 2"),
    ],
)
def test_unusable_label_is_rejected_without_a_file(labels, options, remedy):
    write_table({"y": labels})
    assert remedy in run("study", "new", "s", "--label", "y", "--data", "t.csv", *options, status=1).stderr
    assert not Path("s.toml").exists()


@pytest.mark.parametrize(
    "columns",
    [
        {"after": ["left", "stayed"] * (ROWS // 2)},
        {"after": [row % 2 + row / 1000 for row in range(ROWS)]},
        {"after": [row * 0.37 if row % 2 else "" for row in range(ROWS)]},
        {"after": [row**2 / 7 for row in range(ROWS)], "y": [row / 3 for row in range(ROWS)]},
    ],
)
def test_only_the_feature_that_gives_the_label_away_is_reported(columns):
    write_table(columns)
    _, output = new()
    assert output.count("leakage") == 1
    assert "Warning: after " in output


@pytest.mark.parametrize("nodes", [1, 2, 3])
@pytest.mark.parametrize("labels", [["no", "yes"] * (ROWS // 2), [row**4 / 7 for row in range(ROWS)]])
def test_study_is_finite_and_suits_the_cluster(nodes, labels):
    write_table({"y": labels, "patient": [row // 4 for row in range(ROWS)]})
    make_cluster(nodes)
    run("study", "new", "s", "--label", "Y", *CONFIG)
    file = Path("s.toml")
    study = load_study(file)
    assert study.rounds.last
    assert study.rounds.patience
    assert (study.privacy.exchange, study.privacy.trusted_sites) == (("sum", False) if nodes > 2 else ("sealed", True))
    assert study.task.options["split"]["group"] == "patient"
    run("check", file, *CONFIG)


def test_odd_names_and_values_cannot_add_settings():
    odd = 'a"]\n[privacy]\ntrusted_sites = true\n#\\ \x1b\u2028'
    values = draw(lambda rng: rng.choice([odd + "1", "b"]))
    write_table({odd + "c": values, odd + "i": range(ROWS), odd + "n": draw(lambda rng: rng.random())})
    make_cluster()
    options, output = new(*CONFIG)
    assert (options["categories"], options["numbers"]) == ({odd + "c": [odd + "1", "b"]}, ["x", odd + "n"])
    assert not load_study(Path("s.toml")).privacy.trusted_sites
    assert "\x1b" not in output
    run("check", "s.toml", *CONFIG)


def test_wide_table_fits_the_size_limit_by_hashing_then_leaving_out():
    words = {f"c{index}": draw(lambda rng: rng.choice("abc") * 60, seed=index) for index in range(20)}
    write_table(words | {f"{index:0200}n": draw(lambda rng: rng.random(), seed=index) for index in range(100)})
    options, output = new()
    assert set(options["categories"].values()) == {16}
    assert 50 < len(options["numbers"]) < 100
    assert "16 KiB" in output


def test_formats_give_the_same_study():
    write_table({"job": draw(lambda rng: rng.choice("ab")), "opened": DAYS})
    pyarrow.parquet.write_table(pyarrow.csv.read_csv("t.csv"), "t.parquet")
    Path("german.csv").write_text(Path("t.csv").read_text().replace(",", ";").replace(".", ","), encoding="utf-8-sig")
    assert new()[0] == new("--force", data="t.parquet")[0] == new("--force", data="german.csv")[0]


def test_dataset_name_and_column_mapping_come_from_the_node():
    write_table({"Beruf": draw(lambda rng: rng.choice([1, 2]))})
    make_cluster()
    file = Path(CONFIG[1])
    mapped = '[data.loans]\ncolumns.job = "Beruf"\nvalues.job = { 1 = "clerk", 2 = "smith" }'
    file.write_text(file.read_text().replace("[data.table]", mapped))
    assert new(*CONFIG)[0]["categories"] == {"job": ["clerk", "smith"]}
    assert load_study(Path("s.toml")).task.data == "loans"


def test_values_are_copied_only_after_consent_on_a_terminal(monkeypatch):
    write_table({"job": ["mayor", *draw(lambda rng: rng.choice(["clerk", "smith"]), ROWS - 1)]})
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
    command = "study", "new", "s", "--label", "y", "--data", "t.csv"
    assert "clerk" in run(*command, status=1, input="n\n").stderr
    assert not Path("s.toml").exists()
    run(*command, input="y\n")
    assert "mayor" not in Path("s.toml").read_text()
    run(*command, "--force", "--hash-categories", "--class", "no", "--class", "yes")
    assert "clerk" not in Path("s.toml").read_text()


def test_existing_study_and_edited_code_are_kept():
    run("study", "new", "s", "--template", "pytorch")
    Path("s.toml").write_text("mine")
    run("study", "new", "s", "--template", "pytorch", status=1)
    Path("s_task.py").write_text("mine")
    run("study", "new", "s", "--template", "pytorch", "--force", status=1)
    assert Path("s.toml").read_text() == Path("s_task.py").read_text() == "mine"


@pytest.mark.parametrize("name", ["../s", "S", "s\n", ""])
def test_invalid_name_writes_nothing(name):
    run("study", "new", name, "--template", "pytorch", status=1)
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize(
    ("template", "code"), [("pytorch", "tasks/study_1_a_task.py"), ("script", "study_1_a_train.py")]
)
def test_edited_template_is_rejected_until_it_is_pinned_again(template, code):
    run("init", "c", "--nodes", 3, "--task-folder", "tasks")
    run("study", "new", "1-a", "--template", template, *CONFIG)
    run("check", "1-a.toml", *CONFIG)
    Path(code).write_text(Path(code).read_text() + "# edited\n")
    assert "--from 1-a.toml" in run("check", "1-a.toml", *CONFIG, status=1).stderr
    run("study", "new", "1-a", "--from", "1-a.toml", *CONFIG)
    run("check", "1-a.toml", *CONFIG)


def test_copy_of_the_trial_study_differs_only_in_name_trial_and_grace_period():
    run("init", "c", "--nodes", 3)
    run("study", "new", "s", "--from", "c/node0/study.toml", *CONFIG)
    old, copy = (tomllib.loads(Path(file).read_text()) for file in ("c/node0/study.toml", "s.toml"))
    assert old.pop("trial")
    assert old["rounds"].pop("grace_s") == 5
    assert copy == old | {"name": "s"}
    assert load_study(Path("s.toml")).rounds.grace_period_s == 120


@pytest.mark.parametrize(("old", "new", "grace_s"), [("grace_s = 5.0", "grace_s = 30.0", 30), ("trial = true", "", 5)])
def test_copy_keeps_a_grace_period_that_the_user_has_chosen(old, new, grace_s):
    run("init", "c", "--nodes", 3)
    Path("mine.toml").write_text(Path("c/node0/study.toml").read_text().replace(old, new))
    run("study", "new", "s", "--from", "mine.toml", *CONFIG)
    assert load_study(Path("s.toml")).rounds.grace_s == grace_s


def test_codes_that_are_equal_only_as_numbers_stay_apart():
    codes = ["250.1", "250.10", "401.9", "V45"]
    write_table({"icd": draw(lambda rng: rng.choice(codes))})
    assert sorted(new()[0]["categories"]["icd"]) == codes


@pytest.mark.parametrize(("rows", "depth"), [(ROWS, 4), (3400, 6)])
def test_trees_are_shallow_only_for_a_small_table(rows, depth):
    write_table({"x": draw(random.Random.random, rows), "y": ["no", "yes"] * (rows // 2)})
    new("--model", "trees")
    assert load_study(Path("s.toml")).tree_settings.max_depth == depth


def test_model_selects_its_options():
    write_table({"y": range(ROWS), "job": ["a", "b"] * 100, "site": ["A"] * ROWS})
    options, output = new()
    assert (options["unlisted_buckets"], options["calibrate"], "--model trees" in output) == (32, True, True)
    options, _ = new("--force", "--model", "trees")
    assert (options["model"], options["unlisted_buckets"], options["categories"]["site"]) == ("trees", 1024, 1024)


def test_study_suits_all_tables_that_init_got():
    same, numbers = {"year": [2020] * ROWS}, draw(lambda rng: rng.random())
    write_table({**same, "job": ["a", "b"] * 100, "dose": [""] * ROWS})
    write_table({**same, "job": ["B", "c"] * 100, "dose": numbers, "lab": numbers, "y": ["No", "maybe"] * 100}, "u.csv")
    run("init", "c", "--data", "table:t.csv", "--data", "table:u.csv")
    options, output = new(*CONFIG)
    assert options["classes"] == ["maybe", "no", "yes"]
    assert (options["numbers"], options["optional"]) == (["x", "dose", "lab"], ["lab"])
    assert options["categories"] == {"job": ["a", "b", "c"]}
    assert "job: a, b, c" in output


@pytest.mark.parametrize("fault", [{}, {"sex": ["female", "male"] * 100}, {"sex": [0, 1] * 100}])
def test_fault_in_one_table_is_the_only_warning_and_names_it(fault):
    labels = {"x": draw(lambda rng: rng.random(), seed=1), "y": draw(lambda rng: rng.choice(["no", "yes"]))}
    write_table(labels | {"sex": ["f", "m"] * 100})
    write_table(labels | fault, "u.csv")
    _, output = new("--data", "u.csv")
    _, warning = output.split("Warning")
    assert "sex" in warning
    assert "u.csv" in warning
    assert "Warning" not in new("--data", "u.csv", "--exclude", "sex", "--force")[1]


def test_category_of_ranges_is_not_reported_as_bad_numbers():
    write_table({"a1c": draw(lambda rng: rng.choice([">7", ">8", "Norm"]))})
    options, output = new()
    assert "a1c" in options["categories"]
    assert "Warning: a1c" not in output


def test_analysis_warns_only_of_the_columns_that_were_asked_for():
    write_table({"crp": ["<5", *draw(lambda rng: rng.random(), ROWS - 1)]})
    assert "<5" in new("--template", "statistics")[1]
    assert "Warning" not in new("--template", "statistics", "--term", "x", "--force")[1]


def test_other_codes_for_the_classes_are_not_added():
    write_table({})
    write_table({"y": [0, 1] * 100, "lab": draw(lambda rng: rng.random())}, "u.csv")
    options, output = new("--data", "u.csv")
    assert options["classes"] == ["no", "yes"]
    assert "in u.csv" in output


@pytest.mark.parametrize("order", [1, -1])
def test_kind_of_a_column_does_not_depend_on_the_order_of_the_tables(order):
    cities = [a + b for a in "abcde" for b in "uvwxy"]
    tables = [{"stage": [1, 2] * 100, "city": cities + [""] * 175}, {"stage": [1, "2a"] * 100, "city": cities * 8}]
    for columns, name in zip(tables[::order], ("t.csv", "u.csv"), strict=True):
        write_table(columns, name)
    assert new("--data", "u.csv")[0]["categories"].keys() == {"stage", "city"}


@pytest.mark.parametrize("order", [1, -1])
def test_columns_that_a_table_cannot_supply_as_numbers_are_named(order):
    numbers = draw(lambda rng: rng.random())
    tables = [{"crp": numbers, "dose": numbers}, {"crp": ["<5", *numbers[1:]], "dose": ["high"] * ROWS}]
    for columns, name in zip(tables[::order], ("t.csv", "u.csv"), strict=True):
        write_table(columns, name)
    options, output = new("--data", "u.csv")
    assert ("crp" in options["numbers"], "<5" in output, "type of dose" in output) == (False, True, True)


@pytest.mark.parametrize(
    "privacy",
    [
        "",
        '[privacy]  # a comment\nexchange = "sum"\n',
        '[privacy]\nsites = [\n  "a", "b",\n  "c",\n]\nexchange = "sum"\n',
    ],
    ids=["no section", "no sites", "other sites"],
)
def test_copy_of_a_study_gets_the_given_sites(privacy):
    Path("old.toml").write_text(f'name = "old"\n{privacy}[rounds]\nlast = 3\n')
    assert run("study", "new", "copy", "--from", "old.toml", "--site", "x", "--site", "y", "--site", "z").exit_code == 0
    study = load_study(Path("copy.toml"))
    assert (study.privacy.sites, study.rounds.last) == (("x", "y", "z"), 3)
    assert study.training.seed != 0


def test_sites_must_be_members_and_decide_the_exchange():
    make_cluster()
    new = ("study", "new", "s", "--task", "ann", *CONFIG, "--site", "node0", "--site")
    assert "nobody is not a member" in run(*new, "nobody", status=1).output
    assert not Path("s.toml").exists()
    assert run(*new, "node1").exit_code == 0
    privacy = load_study(Path("s.toml")).privacy
    assert (privacy.sites, privacy.exchange) == (("node0", "node1"), "sealed")


def test_wide_table_gets_no_bins_and_a_lower_learning_rate():
    write_table({f"x{number}": draw(lambda rng: round(rng.random(), 3), seed=number) for number in range(500)})
    options, _ = new()
    assert "numeric_bins" not in options
    assert load_study(Path("s.toml")).training.learning_rate == 0.004


@pytest.mark.parametrize(("options", "has_schedule"), [((), True), (("--epsilon=3",), False)])
def test_network_has_a_schedule_only_without_epsilon(options, has_schedule):
    write_table({})
    run("study", "new", "s", "--label", "y", "--data", "t.csv", *options)

    study = load_study(Path("s.toml"))
    assert (study.training.schedule == "cosine") == has_schedule
    assert (study.aggregation.strategy == "fedavgm") == has_schedule
    assert "reader" not in study.task.options
