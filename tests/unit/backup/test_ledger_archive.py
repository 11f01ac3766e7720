"""``restore --ledgers``, which the playbook calls, never lowers what a site has spent."""

import shutil
import tarfile

import pytest

from appliance.common.errors import PrivacyError
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from appliance.trainer.privacy.ledger_entry import LedgerEntry, read_entries
from appliance.trainer.privacy.restore_record import RestoreRecord, read_record, write_record
from tests.unit.backup.ledgers_helpers import LOST, NEW, OLD, PLAN
from tests.unit.backup.sites import run, tree


class Trainer:
    def __init__(self, directory):
        self.directory, self.archive = directory / "trainer", directory / "ledgers.tar.gz"
        self.ledgers = self.directory / "privacy"
        self.spend(OLD, 2)
        self.back_up()

    def spend(self, study, rounds):
        Ledger(self.ledgers, "digits", {}).put(study.digest, LedgerEntry.new(study.name, PLAN).with_charge(rounds))

    def spent(self):
        return {entry.study: entry.spent.rounds for entry in read_entries(self.ledgers / "digits.json").values()}

    def back_up(self):
        with tarfile.open(self.archive, "w:gz") as tar:
            tar.add(self.ledgers, "privacy")

    def restore(self, status=0):
        options = ("--ledgers", self.archive, "--trainer-folder", self.directory)
        return run("restore", self.directory / "no-node.toml", *options, status=status)


@pytest.fixture
def trainer(tmp_path):
    return Trainer(tmp_path)


@pytest.mark.parametrize("rounds", [2, 5])
def test_ledgers_that_cover_the_backup_stay_untouched(trainer, rounds):
    trainer.spend(OLD, rounds)
    before = tree(trainer.directory)
    assert "--reconcile" not in trainer.restore()
    assert tree(trainer.directory) == before


@pytest.mark.parametrize("fault", ["lost", "reverted", "damaged"])
def test_other_ledgers_are_merged_and_unusable_until_reconciled(trainer, fault):
    if fault == "lost":
        shutil.rmtree(trainer.ledgers)
    elif fault == "reverted":
        trainer.spend(OLD, 1)
    else:
        (trainer.ledgers / "digits.json").write_text("damaged")

    assert "--reconcile" in trainer.restore()
    assert "--reconcile" in trainer.restore(), "a repeated restore still says so"
    assert trainer.spent() == {"old": 2}
    assert len(list(trainer.directory.glob("before-restore-*/privacy/digits.json"))) == (fault != "lost")
    with pytest.raises(PrivacyError, match="--reconcile"):
        PrivacyAccount(Ledger(trainer.ledgers, "digits", {}), NEW, 1000, 200)


def test_merge_keeps_the_larger_spending_of_each_study(trainer):
    trainer.spend(LOST, 3)
    trainer.back_up()
    shutil.rmtree(trainer.ledgers)
    trainer.spend(OLD, 5)
    trainer.spend(NEW, 1)
    trainer.restore()
    assert trainer.spent() == {"old": 5, "lost": 3, "new": 1}


@pytest.mark.parametrize(
    "record", [RestoreRecord(exhausted={"digits": {LOST.digest: 1.0}}), RestoreRecord(restored_at=1.0)]
)
def test_equal_ledgers_without_the_backups_record_do_not_cover_it(trainer, record):
    write_record(trainer.ledgers, record)
    trainer.back_up()
    write_record(trainer.ledgers, RestoreRecord())
    assert "--reconcile" in trainer.restore()
    assert read_record(trainer.ledgers).exhausted == record.exhausted


@pytest.mark.parametrize("fault", ["truncated", "other archive", "damaged ledger", "link"])
def test_unusable_input_changes_nothing(trainer, fault):
    if fault == "truncated":
        trainer.archive.write_bytes(trainer.archive.read_bytes()[:100])
    elif fault == "other archive":
        with tarfile.open(trainer.archive, "w:gz") as tar:
            tar.add(trainer.ledgers, "etc/p2pfl-node")
    elif fault == "damaged ledger":
        (trainer.ledgers / "other.json").write_text("damaged")
        trainer.back_up()
    else:
        (trainer.ledgers / "other.json").symlink_to("digits.json")
    before = tree(trainer.directory)
    trainer.restore(status=1)
    assert tree(trainer.directory) == before
