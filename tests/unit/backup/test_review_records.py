"""A restore keeps the reviews and code origins that a site has recorded since its backup."""

import pytest

from appliance.config.config import load
from appliance.consent.code_origins import ORIGINS_FILE, CodeOrigin, read_origins, write_origins
from appliance.node.api.reviews import REVIEWS_FILE, read_reviews, write_reviews
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.views.studies import Review
from tests.unit.backup.sites import create_sites, run

OLD = Review("sha256:" + "1" * 64)
NEW = Review("sha256:" + "2" * 64)


def origin(name, *, is_refused=False):
    study = Study(name, task=TaskSettings("ours:make", code=OLD.digest))
    return CodeOrigin.of_study(study, by="node1", is_own=False, is_refused=is_refused, is_listed=True)


@pytest.fixture
def site(tmp_path):
    site = create_sites(tmp_path / "cluster")[0]
    write_reviews(load(site).state, {"a": OLD, "b": OLD})
    write_origins(load(site).state, [origin("a"), origin("b")])
    run("backup", site, tmp_path / "backup.zip")
    return site


def test_newer_records_are_added_to_those_of_the_backup(site, tmp_path):
    state = load(site).state
    newer = [origin("b", is_refused=True), origin("c")]
    write_reviews(state, {"b": NEW, "c": NEW})
    write_origins(state, newer)

    run("restore", site, tmp_path / "backup.zip")
    assert read_reviews(state) == {"a": OLD, "b": NEW, "c": NEW}
    assert read_origins(state) == [origin("a"), *newer]
    assert (state / ORIGINS_FILE).stat().st_mode & 0o777 == 0o644


def test_backup_replaces_damaged_records(site, tmp_path):
    state = load(site).state
    for name in (REVIEWS_FILE, ORIGINS_FILE):
        (state / name).write_text("{")

    run("restore", site, tmp_path / "backup.zip")
    assert read_reviews(state) == {"a": OLD, "b": OLD}
    assert read_origins(state) == [origin("a"), origin("b")]
