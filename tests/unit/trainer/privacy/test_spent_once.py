"""Neither a second name nor an outdated disk makes spent privacy budget available again."""

import shutil

import pytest

from appliance.common.errors import PrivacyError
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import RecordedStudy
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount, copy_ledgers, record_ledger_paths
from appliance.trainer.privacy.ledger_entry import NO_ROUND, LedgerEntry
from appliance.trainer.privacy.restore_record import RestoreRecord, write_record
from appliance.trainer.privacy.shortfall import charge_shortfall

PLAN = PrivacyPlan(1e-5, 4.0, 1000, 200, rounds=2, steps=1, rate=1.0, noise=5.3)
OPENED = LedgerEntry.new("a", PLAN)
WHOLE = OPENED.with_charge(2)
LIMIT = 1.2
"""One ``WHOLE`` entry fits, and two do not."""
A = Study("a", task=TaskSettings(data="rows"), rounds=Rounds(last=2), privacy=Privacy("sealed", epsilon=1.0))
B = Study("b", task=A.task, rounds=A.rounds, privacy=A.privacy)
TRAINED = RecordedStudy.of_study(A, rounds=2, last_round=7)


@pytest.fixture
def ledgers(tmp_path):
    (tmp_path / "privacy").mkdir()
    return tmp_path / "privacy"


@pytest.fixture
def table(tmp_path):
    def create(name="rows.csv", limit=LIMIT):
        (tmp_path / name).touch()
        return Data("table", tmp_path / name, epsilon=limit)

    return create


def has_room(ledgers, name, **datasets):
    return not Ledger(ledgers, name, datasets).limit_violation(B.digest, WHOLE)


def test_ledgers_of_one_file_are_composed_and_stay_unchanged(ledgers, table):
    Ledger(ledgers, "rows", {}).put(A.digest, WHOLE)
    before = (ledgers / "rows.json").read_bytes()

    assert not has_room(ledgers, "alias", rows=table(), alias=table(limit=None))
    assert not has_room(ledgers, "alias", rows=table(limit=None), alias=table())
    assert has_room(ledgers, "other", rows=table(), other=table("other.csv"))
    assert (ledgers / "rows.json").read_bytes() == before


def test_copied_ledger_counts_once(ledgers, table):
    Ledger(ledgers, "rows", {}).put(A.digest, WHOLE)
    shutil.copy(ledgers / "rows.json", ledgers / "alias.json")
    assert has_room(ledgers, "alias", rows=table(limit=1.6), alias=table(limit=1.6))


def test_spending_stays_with_the_file_after_its_name_is_removed_or_reused(ledgers, table, tmp_path):
    Ledger(ledgers, "rows", {"rows": table()}).put(A.digest, WHOLE)
    copy_ledgers(ledgers, tmp_path / "dry-run")

    assert not has_room(ledgers, "renamed", renamed=table())
    assert not has_room(tmp_path / "dry-run", "renamed", renamed=table())
    assert not has_room(ledgers, "renamed", renamed=table(), rows=table("other.csv"))
    assert has_room(ledgers, "other", other=table("other.csv"))


def test_ledger_without_paths_gets_them_when_the_trainer_starts(ledgers, table):
    Ledger(ledgers, "rows", {}).put(A.digest, WHOLE)
    (ledgers / "damaged.json").write_text("{")
    record_ledger_paths(ledgers, {"rows": table()})
    assert not has_room(ledgers, "renamed", renamed=table())


@pytest.mark.parametrize(
    ("entry", "rounds", "is_short"),
    [
        pytest.param(WHOLE.with_last_round(7), 2, False, id="current"),
        pytest.param(WHOLE.with_last_round(9), 1, False, id="update not aggregated"),
        pytest.param(WHOLE, 2, False, id="release 0.4"),
        pytest.param(OPENED.with_last_round(3).with_charge(2), 2, False, id="continued by release 0.4"),
        pytest.param(OPENED.with_charge(1), 2, True, id="release 0.4, reverted"),
        pytest.param(OPENED.with_charge(1).with_last_round(7), 2, True, id="snapshot within the last round"),
        pytest.param(OPENED.with_last_round(6), 0, True, id="validation only"),
        pytest.param(OPENED.with_last_round(NO_ROUND), 0, True, id="opened again"),
    ],
)
def test_entry_is_charged_once_and_only_if_it_is_behind_the_cluster(ledgers, entry, rounds, is_short):
    Ledger(ledgers, "rows", {}).put(A.digest, entry)
    recorded = [RecordedStudy.of_study(A, rounds=rounds, last_round=7)]
    assert bool(charge_shortfall(ledgers, recorded)) == is_short
    assert not charge_shortfall(ledgers, recorded)


def test_lost_study_counts_for_its_files_or_for_all_if_they_are_unknown(ledgers, table):
    charge_shortfall(ledgers, [TRAINED])
    assert not has_room(ledgers, "alias", rows=table(), alias=table())
    assert not has_room(ledgers, "renamed", renamed=table())
    assert has_room(ledgers, "other", rows=table(), other=table("other.csv"))


def test_deleted_study_counts_entirely_once_the_ledger_is_known_to_be_outdated(ledgers):
    Ledger(ledgers, "rows", {}).put(B.digest, LedgerEntry.new("b", PLAN).with_last_round(1))
    assert not charge_shortfall(ledgers, [])
    assert charge_shortfall(ledgers, [TRAINED]) == [("rows", "a"), ("rows", "b")]


def test_account_opened_before_the_comparison_releases_nothing_beyond_the_limit(ledgers, table):
    ledger = Ledger(ledgers, "rows", {"rows": table(limit=1.0)})
    ledger.put(B.digest, OPENED.with_last_round(NO_ROUND))
    with pytest.raises(PrivacyError, match=r"\[data.rows\]"):
        PrivacyAccount(ledger, B, 1000, 200).begin_round(8, [TRAINED])


def test_inherited_study_follows_the_dataset_through_moves_and_renames(ledgers, table):
    Ledger(ledgers, "rows", {"rows": table()}).put(A.digest, WHOLE)
    for name, file in (("new", "rows.csv"), ("new", "moved.csv"), ("third", "moved.csv"), ("third", "last.csv")):
        datasets = {name: table(file)}
        record_ledger_paths(ledgers, datasets)
        assert not has_room(ledgers, name, **datasets)


def test_study_under_a_removed_name_counts_for_a_new_export(ledgers, table):
    Ledger(ledgers, "rows", {"rows": table(), "main": table()}).put(A.digest, WHOLE)
    assert not has_room(ledgers, "main", main=table("export.csv"))


def test_directory_does_not_pass_a_study_on_to_its_other_files(ledgers, table, tmp_path):
    datasets = {"rows": table(), "other": table("other.csv"), "both": Data(path=tmp_path)}
    Ledger(ledgers, "rows", datasets).put(A.digest, WHOLE)
    record_ledger_paths(ledgers, datasets)
    assert has_room(ledgers, "other", **datasets)


def test_charge_through_a_wrong_path_names_the_record(ledgers, table):
    Ledger(ledgers, "rows", {"rows": table()}).put(A.digest, WHOLE)
    record_ledger_paths(ledgers, {"rows": table("other.csv")})
    ledger = Ledger(ledgers, "other", {"rows": table(), "other": table("other.csv")})
    assert str(ledgers / "paths.record") in ledger.limit_violation(B.digest, WHOLE)


def test_renamed_ledger_keeps_its_exhausted_studies(ledgers, table):
    Ledger(ledgers, "rows", {"rows": table()}).put(A.digest, OPENED.with_last_round(7))
    write_record(ledgers, RestoreRecord(exhausted={"rows": {A.digest: None}}))
    (ledgers / "rows.json").rename(ledgers / "new.json")
    assert not has_room(ledgers, "new", new=table())


def test_renamed_ledger_is_current_until_its_study_opens_a_second_account(ledgers):
    Ledger(ledgers, "new", {}).put(A.digest, WHOLE.with_last_round(7))
    Ledger(ledgers, "rows", {}).put(B.digest, OPENED.with_last_round(NO_ROUND))
    assert not charge_shortfall(ledgers, [TRAINED])

    Ledger(ledgers, "rows", {}).put(A.digest, OPENED.with_last_round(NO_ROUND))
    assert charge_shortfall(ledgers, [TRAINED])
