"""After a restore, a site has the newer copy of each safety record, whether the machine or the backup had it."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from appliance.cluster.pki.ca_store import CaStore
from appliance.cluster.pki.trust_store import TrustStore, split_crls
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest, start_id
from appliance.config.config import load
from appliance.node.handlers.overlap_reports import OverlapStore
from appliance.node.proposals.store import Proposal, ProposalStore
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.evaluation.sample_records import Record, RecordStore
from appliance.trainer.process.dataset_record import count_revisions
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.sent_results import SentResults, SentStatistics
from tests.unit.backup.sites import create_sites, run, tree

STUDY = Study(name="s")
START = start_id(STUDY.digest, 0.0)

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    return create_sites(tmp_path / "cluster")[0]


def order(round_, study=STUDY):
    return WorkOrder(kind="train", round=round_, base=compute_digest(bytes(round_)), study=study)


def send(state, round_):
    SentResults(state / "trainer", STUDY, "rows").add(order(round_), SentStatistics(samples=round_, counts=b""))


def advance(state, step):
    """Write each kind of record. A higher step gives newer ones."""
    trainer = state / "trainer"
    send(state, step)
    RecordStore(trainer).write(START, Record(sources=frozenset(), is_complete=True, training=bytes(8 * step)))
    RecordStore(trainer).write_round(START, step)
    (trainer / "analyses/s.json").write_text(json.dumps({"started_at": step, "files": "", "columns": {}}))
    (trainer / "analyses/sketches/key").mkdir(parents=True, exist_ok=True)
    (trainer / f"analyses/sketches/key/{step}.sketch").touch()
    (trainer / "analyses/variants" / START).mkdir(parents=True, exist_ok=True)
    (trainer / "analyses/variants" / START / str(step)).touch()

    data = Data("table", state.parent / "rows.csv")
    data.path.write_text("x\n" * step)
    count_revisions(trainer, "rows", data, DatasetWatch("rows", lambda: {"rows": data}).snapshot)

    OverlapStore(state / "overlaps").add(order(1, Study(name=f"s{step}")), "unknown")
    proposals = ProposalStore(state / "proposals")
    fields = {"bundle": None, "user": "analyst", "at": 1.0, "sequence_number": 1}
    proposals.put(Proposal(study=STUDY, initial=None, is_refused=step > 1, **fields))
    proposals.put(Proposal(study=Study(name=f"s{step}"), initial=STUDY.digest, **fields))


def records(state):
    prefixes = ("trainer/analyses", "trainer/trained-samples", "overlaps", "proposals/s", "proposals/weights")
    return {name: content for name, content in tree(state).items() if name.startswith(prefixes) and content is not None}


def test_older_backup_changes_no_record(site, tmp_path):
    state = load(site).state
    advance(state, 1)
    run("backup", site, tmp_path / "backup")
    advance(state, 2)
    newer = records(state)

    run("restore", site, tmp_path / "backup")
    assert records(state) == newer


def test_newer_backup_updates_a_reverted_disk(site, tmp_path):
    state = load(site).state
    advance(state, 1)
    shutil.copytree(state, tmp_path / "snapshot")
    advance(state, 2)
    newer = records(state)
    run("backup", site, tmp_path / "backup")
    shutil.rmtree(state)
    (tmp_path / "snapshot").rename(state)

    run("restore", site, tmp_path / "backup")
    assert records(state) == newer


def test_backup_replaces_damaged_records_and_their_rounds(site, tmp_path):
    state = load(site).state
    advance(state, 1)
    intact = records(state)
    run("backup", site, tmp_path / "backup")
    for name, content in intact.items():
        (state / name).write_bytes(content[:-1])
    RecordStore(state / "trainer").write_round(START, 9)

    run("restore", site, tmp_path / "backup")
    assert records(state).items() >= intact.items()


@pytest.mark.parametrize("training", [b"", bytes(8)])
def test_backup_repairs_a_record_that_is_marked_as_incomplete(site, tmp_path, training):
    state = load(site).state
    advance(state, 1)
    complete = records(state)
    run("backup", site, tmp_path / "backup")
    RecordStore(state / "trainer").write(START, Record(sources=frozenset(), is_complete=False, training=training))
    RecordStore(state / "trainer").write_round(START, 9)

    run("restore", site, tmp_path / "backup")
    assert records(state) == complete


def test_files_of_later_studies_stay(site, tmp_path):
    state = load(site).state
    directories = [state / name for name in ("archive", "trainer/own", "trainer/programs", "trainer/local-layers")]
    for directory in directories:
        directory.mkdir(exist_ok=True)
    run("backup", site, tmp_path / "backup")
    for directory in directories:
        (directory / "later").touch()

    run("restore", site, tmp_path / "backup")
    assert all((directory / "later").exists() for directory in directories)


@pytest.mark.parametrize("is_backup_newer", [False, True])
def test_certificate_stays_revoked(site, tmp_path, is_backup_newer):
    state = load(site).state
    ca = CaStore.open(site.parents[1] / "ca")
    older = TrustStore.read(ca.directory / "ca.pem")
    [revoked] = ca.revoke("node2")
    newer = older.with_crl((ca.directory / "revoked.pem").read_bytes())

    def store(trust):
        (state / "trust.pem").write_bytes(trust.pem)
        (state / "crls.pem").write_bytes(trust.crls[0].pem)

    store(newer if is_backup_newer else older)
    run("backup", site, tmp_path / "backup")
    store(older if is_backup_newer else newer)

    run("restore", site, tmp_path / "backup")
    assert TrustStore.read(state / "trust.pem").is_revoked(revoked)
    assert older.with_crls(split_crls((state / "crls.pem").read_bytes())).is_revoked(revoked)


@pytest.mark.parametrize("earlier_rounds", [[], [1]])
def test_no_sent_round_can_be_repeated_on_changed_rows(site, tmp_path, earlier_rounds):
    state = load(site).state
    for round_ in earlier_rounds:
        send(state, round_)
    run("backup", site, tmp_path / "backup")
    shutil.rmtree(state / "trainer/analyses")
    send(state, 2)

    run("restore", site, tmp_path / "backup")
    assert SentResults(state / "trainer", STUDY, "rows").validate(order(2)).samples == 2
    for round_ in [*earlier_rounds, 2]:
        with pytest.raises(OperatorError):
            SentResults(state / "trainer", STUDY, "changed rows").validate(order(round_))


@pytest.mark.parametrize("name", ["analyses", "analyses/sent-results", "trained-samples"])
def test_restore_follows_no_link_among_the_records(site, tmp_path, name):
    state = load(site).state
    advance(state, 1)
    run("backup", site, tmp_path / "backup")
    shutil.rmtree(state / "trainer" / name)
    (tmp_path / "other").mkdir()
    (state / "trainer" / name).symlink_to(tmp_path / "other")

    run("restore", site, tmp_path / "backup")
    assert not tree(tmp_path / "other")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_merged_records_keep_their_owner(site, tmp_path):
    state = load(site).state
    advance(state, 1)
    for path in (state, *state.rglob("*")):
        os.chown(path, 1, 1)
    run("backup", site, tmp_path / "backup")

    run("restore", site, tmp_path / "backup")
    assert {(state / name).stat().st_uid for name in records(state)} == {1}


def test_restore_needs_none_of_the_trainers_libraries():
    script = "import sys; sys.modules.update(torch=None, pyarrow=None, scipy=None); import appliance.cli.backup"
    subprocess.run([sys.executable, "-c", script], check=True)
