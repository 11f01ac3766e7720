"""A restore never makes spent privacy budget available again."""

import shutil
import time
from types import SimpleNamespace

import pytest

from appliance.backup.ledgers import reconcile
from appliance.common.errors import PrivacyError
from appliance.config.config import load
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.views.studies import SiteView
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from appliance.trainer.privacy.ledger_entry import LedgerEntry
from appliance.trainer.privacy.restore_record import write_record
from tests.unit.backup.ledgers_helpers import LOST, NEW, OLD, PLAN, UNAPPROVED
from tests.unit.backup.sites import create_sites, run

pytestmark = pytest.mark.slow


class Site:
    def __init__(self, directory):
        self.file, self.archive = create_sites(directory / "cluster")[0], directory / "backup"
        self.ledgers = load(self.file).state / "trainer" / "privacy"
        self.spend(OLD, 1)
        run("backup", self.file, self.archive)

    def spend(self, study, rounds):
        Ledger(self.ledgers, "digits", {}).put(study.digest, LedgerEntry.new(study.name, PLAN).with_charge(rounds))

    def open(self, study):
        return PrivacyAccount(Ledger(self.ledgers, "digits", {}), study, 1000, 200)

    def allows_new_study(self, limit):
        ledger = Ledger(self.ledgers, "digits", {"digits": Data(epsilon=limit)})
        return not ledger.limit_violation(NEW.digest, LedgerEntry.new("new", PLAN))

    def reconcile(self, lost=LOST):
        def details(study, at, absence="down"):
            view = SimpleNamespace(name=study.name, sites={"node0": SiteView.missing(absence)})
            return SimpleNamespace(study=study, digest=study.digest, at=at, view=view)

        studies = details(lost, 0), details(UNAPPROVED, 0, "approval"), details(NEW, time.time() + 3600)
        record, charged = reconcile(self.ledgers, "node0", studies)
        write_record(self.ledgers, record)
        return [name for _, name in charged]


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_restored_ledger_is_unusable_until_all_earlier_studies_count_as_spent(site):
    shutil.rmtree(site.file.parent)
    run("restore", site.file, site.archive)
    with pytest.raises(PrivacyError, match="--reconcile"):
        site.open(NEW)
    run("restore", site.file, "--reconcile", "--yes", status=1)  # the node has not rejoined
    assert site.reconcile() == ["lost", "old"]
    for study in (OLD, LOST):
        with pytest.raises(PrivacyError, match="another study"):
            site.open(study)
    site.spend(NEW, 0)
    site.open(NEW)


def test_study_of_other_sites_is_not_charged(site):
    run("restore", site.file, site.archive)
    others = Study(
        "lost", rounds=Rounds(last=10), privacy=Privacy("sealed", epsilon=1.0, sites=("node1", "node2", "node3"))
    )
    assert site.reconcile(others) == ["old"]


def test_study_of_a_script_is_not_charged(site):
    run("restore", site.file, site.archive)
    script = Study("lost", task=TaskSettings("script", data="digits"), privacy=Privacy("sealed", epsilon=1.0))
    assert site.reconcile(script) == ["old"]


def test_limit_of_dataset_counts_entire_budgets_after_a_restore(site):
    pytest.importorskip("dp_accounting")
    assert site.allows_new_study(0.8)
    run("restore", site.file, site.archive)
    site.reconcile()
    assert not site.allows_new_study(2.0)
    assert site.allows_new_study(2.5)


def test_lost_study_with_large_delta_spends_the_whole_limit(site):
    run("restore", site.file, site.archive)
    site.reconcile(Study("lost", rounds=Rounds(last=10), privacy=Privacy("sealed", epsilon=1.0, delta=0.9)))
    assert not site.allows_new_study(40.0)


@pytest.mark.parametrize("is_newer", [True, False])
def test_stored_update_stays_only_with_the_ledger_that_paid_for_it(site, is_newer):
    update = site.ledgers.parent / "checkpoint" / f"private-{OLD.digest.removeprefix('sha256:')}"
    update.write_text("paid")
    update.with_name("checkpoint").write_text("another study")
    if is_newer:
        site.spend(OLD, 5)
    run("restore", site.file, site.archive)
    assert update.exists() == is_newer
    assert not update.with_name("checkpoint").exists()


def test_newer_ledger_on_the_machine_stays_in_use(site):
    site.spend(OLD, 5)
    run("restore", site.file, site.archive)
    assert Ledger(site.ledgers, "digits", {}).get(OLD.digest).spent.rounds == 5
    site.open(OLD)


@pytest.mark.parametrize("content", ["{}", "damaged", None])
def test_ledger_on_the_machine_that_is_not_newer_proves_nothing(site, content):
    if content is not None:
        (site.ledgers / "digits.json").write_text(content)
    run("restore", site.file, site.archive)
    with pytest.raises(PrivacyError):
        site.open(OLD)


def test_second_restore_keeps_what_the_first_has_charged(site):
    run("restore", site.file, site.archive)
    site.reconcile()
    site.spend(NEW, 1)
    run("restore", site.file, site.archive)
    with pytest.raises(PrivacyError):
        site.open(LOST)
