"""A site lists and splits its privacy units so that none depends on another."""

import datetime

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.site.records import Records
from appliance.trainer.units.alone import read_declaration
from appliance.trainer.units.listing import list_units


def read_all(unit_set):
    return [Records(unit_set.read(positions)) for _, positions in unit_set.units]


def read_both(data):
    units = list_units(data, "d")
    return read_all(units.training) + read_all(units.validation)


def write_table(folder, numbers):
    rows = [f"{number},{visit}" for visit in range(3) for number in numbers]
    (folder / "t.csv").write_text("\n".join(["patient,visit", *rows]))
    return Data("table", folder / "t.csv", id="patient")


def write_rows(folder, numbers):
    (folder / "t.csv").write_text("\n".join(["patient", *map(str, numbers)]))
    return Data("table", folder / "t.csv", id=False)


def write_arrays(folder, numbers):
    np.savez(folder / "a.npz", patient=numbers, note=["x" * (30 if number == 0 else 1) for number in numbers])
    return Data(path=folder / "a.npz", privacy_unit="index")


def write_arrays_of_persons(folder, numbers):
    return replace(write_arrays(folder, numbers * 2), id="patient")


def write_files(folder, numbers):
    for number in numbers:
        (folder / str(number)).mkdir()
        (folder / f"{number}/scan").write_text(str(number))
    return Data(path=folder, privacy_unit="file")


def write_subdirectories(folder, numbers):
    return replace(write_files(folder, numbers), privacy_unit="subdirectory")


def identify(unit_set):
    units = read_all(unit_set)
    return {int(records["patient"][0] if "patient" in records else records.files[0].content) for records in units}


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize(
    "write", [write_table, write_rows, write_arrays, write_arrays_of_persons, write_files, write_subdirectories]
)
def test_removing_a_unit_and_reordering_moves_no_other(tmp_path_factory, write, shards):
    before = list_units(replace(write(tmp_path_factory.mktemp("a"), [*range(100)]), shards=shards), "d")
    after = list_units(replace(write(tmp_path_factory.mktemp("b"), [*range(99, 0, -1)]), shards=shards), "d")

    assert identify(before.training) - {0} == identify(after.training)
    assert identify(before.validation) - {0} == identify(after.validation)
    assert abs(len(before.training.units) - 80 / shards) < 15
    assert not identify(before.training) & identify(before.validation)


def test_table_gives_a_persons_rows_with_the_sites_mappings(tmp_path):
    lines = ["Nr;Alter;Sex;Tag;age", "7;1,5;w;02.01.1970;x", ";9;m;;x", "8;old;m;;x", ";;;;", "7.0;999;ä;;x"]
    (tmp_path / "t.csv").write_text("\n".join(lines), "cp1252")
    data = Data(
        "table",
        tmp_path / "t.csv",
        id="Nr",
        columns={"age": "Alter", "bmi": False},
        values={"sex": {"w": "female"}, "age": {"999": ""}},
        decimal=",",
        date_format="%d.%m.%Y",
        encoding="cp1252",
    )
    other, person = sorted(read_both(data), key=len)

    np.testing.assert_equal(person["age"], [1.5, np.nan])
    np.testing.assert_equal(person["Tag"], [1, np.nan])
    assert np.isnan(person["bmi"]).all()
    assert person.text("sex") == ["female", "ä"]
    assert other.text("age") == ["old"]
    with pytest.raises(OperatorError, match="not a number"):
        other["age"]
    with pytest.raises(OperatorError, match="weight"):
        person["weight"]
    assert any("no person" in text for text in list_units(data, "d").warnings)


@pytest.mark.parametrize("cell", ["inf", "1e999", "abc", "1,234", "5%", "2020-01-01", '"', "9" * 400])
def test_one_cell_changes_no_other_unit(tmp_path, cell):
    (tmp_path / "t.csv").write_text(f"id,x\n1,1.250\n2,{cell}\n3,07\n")
    units = {each.text("id")[0]: each for each in read_both(Data("table", tmp_path / "t.csv", id="id"))}
    assert (units["1"]["x"], units["3"]["x"], units["3"].text("x")) == (1.25, 7, ["07"])


def test_parquet_gives_plain_values(tmp_path):
    pa = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    columns = {
        "id": [1, 2],
        "ward": pa.array(["a", "secret"]).dictionary_encode(),
        "x": [0.5, float("inf")],
        "flag": [True, None],
        "day": [datetime.date(1970, 1, 3), None],
        "nested": [[1], [2]],
        "binary": [b"a", b"\xff"],
    }
    parquet.write_table(pa.table(columns), tmp_path / "t.parquet")
    first, _ = sorted(read_both(Data("table", tmp_path / "t.parquet", id="id")), key=lambda each: each["id"][0])

    assert (first.text("ward"), first["x"], first["flag"], first["day"]) == (["a"], 0.5, 1, 2)
    assert "secret" not in repr(vars(first))


@pytest.mark.parametrize(
    "arrays",
    [{"x": np.zeros((37, 2)), "mean": np.zeros(2)}, {"a": np.float32(1), "x": np.zeros(37)}, {"x": [{}] * 37}, {}],
)
def test_arrays_without_an_entry_for_each_index_are_refused_without_their_length(tmp_path, arrays):
    np.savez(tmp_path / "a.npz", **arrays)
    with pytest.raises(OperatorError) as raised:
        list_units(Data(path=tmp_path / "a.npz", privacy_unit="index"), "d")
    assert "37" not in str(raised.value).replace(str(tmp_path), "")


@pytest.mark.parametrize("name", ["a.npz", "x.npy", "."])
def test_pickled_array_is_refused_without_running_it(tmp_path, name):
    class Payload:
        def __reduce__(self):
            return (tmp_path / "ran").touch, ()

    objects = np.array([Payload()])
    np.savez(tmp_path / "a.npz", x=objects)
    np.save(tmp_path / "x.npy", objects)
    with pytest.raises(OperatorError, match="Python objects"):
        list_units(Data(path=tmp_path / name, privacy_unit="index"), "d")
    assert not (tmp_path / "ran").exists()


def test_npy_files_keep_their_dtype_and_a_leading_axis(tmp_path):
    np.save(tmp_path / "x.npy", np.arange(6, dtype=">i2").reshape(1, 2, 3))
    for path, name in ((tmp_path, "x"), (tmp_path / "x.npy", "data")):
        [records] = read_both(Data(path=path, privacy_unit="index"))
        assert (records[name].dtype, records[name].tolist()) == (np.int16, [[[0, 1, 2], [3, 4, 5]]])


def test_hidden_files_loops_and_the_validation_directory_are_no_training_units(tmp_path):
    for name in ("p1/a", "p1/deep/b", "p1/.DS_Store", ".git/c", "loose", "val/p2/a"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "p1/loop").symlink_to(tmp_path / "p1")
    units = list_units(Data(path=tmp_path, held_out=tmp_path / "val", privacy_unit="subdirectory"), "d")

    assert [[file.name for file in records.files] for records in read_all(units.training)] == [["p1/a", "p1/deep/b"]]
    assert [records.files[0].content for records in read_all(units.validation)] == [b"val/p2/a"]
    assert any("too few" in text for text in units.warnings)


def test_images_of_a_person_come_together_with_their_labels(tmp_path):
    (tmp_path / "images").mkdir()
    for name in "abc":
        (tmp_path / f"images/{name}.png").write_text(name)
    (tmp_path / "labels.csv").write_text("file,class,who\na.png,cat,1\nb.png,dog,2\nc.png,dog,1\n")
    data = Data("images", tmp_path / "images", labels=tmp_path / "labels.csv", id="who")

    units = sorted([(file.name, file.label) for file in records.files] for records in read_both(data))
    assert units == [[("a.png", "cat"), ("c.png", "dog")], [("b.png", "dog")]]


def test_undeclared_unit_is_never_guessed(tmp_path):
    with pytest.raises(OperatorError, match="privacy_unit"):
        list_units(Data("table", tmp_path / "t.csv"), "d")
    for variables in ({"P2PFL_DATA": "a"}, {"P2PFL_DATA": "a", "P2PFL_PRIVACY_UNIT": "rows"}, {"P2PFL_ID": "who"}):
        with pytest.raises(OperatorError, match="P2PFL_PRIVACY_UNIT"):
            read_declaration(variables)
