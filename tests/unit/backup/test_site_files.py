"""A backup names what may hold data, and a restore loses no file of the site."""

import os

import pytest

from appliance.backup.file_access import acting_as_owner
from appliance.backup.restoration import _STAGING_MARKER
from appliance.config.config import load
from appliance.trainer.privacy.path_record import add_paths, read_paths
from tests.unit.backup.sites import create_sites, run, tree


@pytest.fixture
def file(tmp_path):
    return create_sites(tmp_path / "cluster")[0]


def write(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("rows")
    return path


def test_backup_names_the_workspaces_that_it_holds(file, tmp_path):
    assert "workspace" not in run("backup", file, tmp_path / "first").replace(tmp_path.name, "")
    write(load(file).state / "trainer/programs/risk-0123/cache/prepared.csv")
    assert "programs/risk-0123" in run("backup", file, tmp_path / "second")


def test_restore_removes_only_its_own_leftovers(file, tmp_path):
    state = load(file).state
    foreign = [write(state / "trainer/.restore.20240101/rows.csv"), write(state / ".restore.log")]
    own = write(state / ".restore.abcdefgh" / _STAGING_MARKER)
    run("backup", file, tmp_path / "backup")
    run("restore", file, tmp_path / "backup")

    assert all(path.exists() for path in foreign)
    assert not own.parent.exists()


def test_restore_says_where_a_dataset_inside_the_replaced_state_is(file, tmp_path):
    state = load(file).state
    table = write(state / "tables/rows.csv")
    file.write_text(f'{file.read_text()}\n[data.rows]\nsource = "table"\npath = "{table}"\n')
    run("backup", file, tmp_path / "backup")
    output = run("restore", file, tmp_path / "backup")

    [moved] = state.glob("*/tables/rows.csv")
    assert str(moved) in output


def test_restore_keeps_the_paths_of_later_studies(file, tmp_path):
    ledgers = load(file).state / "trainer/privacy"
    ledgers.mkdir()
    first, second = (f"sha256:{digit * 64}" for digit in "01")
    add_paths(ledgers, {"rows": {first: ["/a"]}})
    run("backup", file, tmp_path / "backup")
    add_paths(ledgers, {"rows": {second: ["/b"]}})
    run("restore", file, tmp_path / "backup")
    assert read_paths(ledgers) == {"rows": {first: ["/a"], second: ["/b"]}}


@pytest.mark.parametrize(("name", "target"), [("privacy", "other"), ("privacy/rows.json", "other/secret.json")])
def test_restore_follows_no_link_among_the_ledgers(file, tmp_path, name, target):
    run("backup", file, tmp_path / "backup")
    write(tmp_path / "other/secret.json")
    link = load(file).state / "trainer" / name
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(tmp_path / target)

    before = tree(tmp_path)
    run("restore", file, tmp_path / "backup", status=1)
    assert tree(tmp_path) == before


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_has_only_the_owners_rights_and_regains_its_own(tmp_path):
    secret = write(tmp_path / "secret")
    secret.chmod(0o640)
    (tmp_path / "trainer").mkdir()
    os.chown(tmp_path / "trainer", 65534, 65534)

    with pytest.raises(PermissionError), acting_as_owner(tmp_path / "trainer"):
        secret.read_text()
    assert secret.read_text() == "rows"
