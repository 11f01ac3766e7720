"""A backup is consistent and complete, and a restore destroys nothing and trusts nothing in the archive."""

import contextlib
import hashlib
import itertools
import json
import os
import shutil
import threading
import zipfile
from random import Random

import pytest

from appliance.backup.archive import open_archive
from appliance.backup.stored_paths import STORED_PATHS
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.hard_state import HardState, VoterHistory
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import Entry
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.config.config import load
from appliance.consent.approvals import Approvals, VariantApproval
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.approval import refuse
from appliance.system.files import lock_directory
from appliance.trainer.process.dataset_record import REVISIONS_DIR
from appliance.trainer.process.sent_results import SENT_RESULTS_DIR
from appliance.trainer.process.trainer_approvals import VARIANTS_DIR
from tests.large_models import has_large_tensor, little_memory, write_sparse_model
from tests.unit.backup.sites import KEPT, LEFT_OUT, create_sites, run, tree

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    return create_sites(tmp_path / "cluster")[0]


@pytest.fixture
def archive(site, tmp_path):
    run("backup", site, tmp_path / "backup.zip")
    return tmp_path / "backup.zip"


def test_new_machine_gets_keys_and_state_but_no_data_and_no_secret_of_a_round(site, archive, tmp_path):
    new = tmp_path / "new" / "node.toml"
    run("restore", new, archive)
    before, after = tree(site.parent), tree(new.parent)
    assert archive.stat().st_mode & 0o777 == (new.parent / "tls/node.key").stat().st_mode & 0o777 == 0o600
    for name in ("node.toml", "tls/node.key", "approved/0a", "state/consensus/vote", *(f"state/{n}" for n in KEPT)):
        assert after[name] == before[name]
    assert after.keys().isdisjoint(f"state/{name}" for name in LEFT_OUT)
    assert f"state/{RESTORED_MARKER}" in after


@pytest.mark.release
@pytest.mark.timeout(900)
def test_model_above_4_gib_is_restored_with_little_memory(site, tmp_path):
    name = "state/models/" + "0" * 64 + ".safetensors"
    (site.parent / name).parent.mkdir(exist_ok=True)
    write_sparse_model(site.parent / name)
    with little_memory(tmp_path):
        run("backup", site, tmp_path / "backup.zip")
        run("restore", tmp_path / "new" / "node.toml", tmp_path / "backup.zip")
        assert has_large_tensor(tmp_path / "new" / name)


def test_restore_in_place_keeps_newer_configuration_and_moves_state_aside(site, archive):
    state = load(site).state
    site.write_text(site.read_text() + "# changed\n")
    (site.parent / "approved/0a").unlink()
    (state / "evidence").write_text("newer")
    contents = {*tree(site.parent).values()}
    for _ in range(2):
        assert "member finalize" not in run("restore", site, archive)
    assert contents <= {*tree(site.parent).values()}
    assert site.read_text().endswith("# changed\n")
    assert not (site.parent / "approved/0a").exists()
    assert (state / "evidence").read_text() != "newer"
    assert not any((state / name).exists() for name in ("tokens.seed", "locks", "update", "trainer/checkpoint"))
    assert (state / "trainer/rows.csv").exists()


def test_restore_of_the_configuration_keeps_a_later_refusal(site, tmp_path):
    approvals = Approvals(site.parent, "ask")
    refused, lost = (Study(name=name, task=TaskSettings("tabular", "rows")) for name in ("refused", "lost"))
    for study in (refused, lost):
        approvals.add(study, "root")
        approvals.add_variants(
            VariantApproval(study=study, proposer="node1", started_at=1.0, initial_model=None, count=3)
        )
    run("backup", site, tmp_path / "backup.zip")
    approvals.remove(lost)
    approvals.remove(refused)
    approvals.add_refusal(refused, "root")
    site.unlink()

    run("restore", site, tmp_path / "backup.zip")

    assert approvals.read_variants(lost.digest).count == 3
    assert not approvals.covers_study(refused)
    approvals.add(refused, "root")
    assert approvals.read_variants(refused.digest) is None


@pytest.mark.parametrize("count", [0, 1])
def test_restore_of_the_configuration_keeps_a_lower_count_of_variants(site, tmp_path, count):
    approvals = Approvals(site.parent, "ask")
    study = Study(name="loans")
    terms = {"study": study, "proposer": "node1", "started_at": 1.0, "initial_model": None}
    approvals.add(study, "root")
    approvals.add_variants(VariantApproval(**terms, count=3))
    run("backup", site, tmp_path / "backup.zip")
    approvals.remove_variants("loans")
    if count:
        approvals.add_variants(VariantApproval(**terms, count=count))
    lowered = approvals.read_variants(study.digest)
    site.unlink()

    run("restore", site, tmp_path / "backup.zip")
    assert approvals.read_variants(study.digest) == lowered


def test_restore_keeps_a_refusal_that_was_made_while_the_node_was_down(site, tmp_path):
    approvals = Approvals(site.parent, "ask")
    study = Study(name="loans", task=TaskSettings("tabular", "rows"))
    approvals.add(study, "root")
    run("backup", site, tmp_path / "backup.zip")
    with pytest.raises(NodeGoneError):
        refuse(site, "loans")
    site.unlink()

    run("restore", site, tmp_path / "backup.zip")

    assert not approvals.covers_study(study)


def test_keys_of_a_new_cluster_with_the_same_names_are_replaced(site, archive, tmp_path):
    other = create_sites(tmp_path / "other")[0]
    key = (other.parent / "tls/node.key").read_bytes()
    run("restore", other, archive)
    assert (other.parent / "tls/node.key").read_bytes() == (site.parent / "tls/node.key").read_bytes()
    assert key in tree(other.parent).values()


def test_file_outside_the_configuration_directory_is_left_for_the_operator_to_move(site, tmp_path):
    key = (site.parent / "tls/node.key").rename(tmp_path / "node.key")
    site.write_text(site.read_text().replace("tls/node.key", str(key)))
    run("backup", site, tmp_path / "b")
    content = key.read_bytes()
    key.unlink()
    assert str(key) in run("restore", tmp_path / "new/node.toml", tmp_path / "b")
    assert not key.exists()
    assert content in tree(tmp_path / "new").values()


def test_restore_refuses_a_running_node_and_another_node(site, archive, tmp_path):
    lock = lock_directory(load(site).state)
    try:
        before = tree(tmp_path)
        run("restore", site, archive, status=1)
        run("restore", tmp_path / "cluster/node1/node.toml", archive, status=1)
        assert tree(tmp_path) == before
    finally:
        os.close(lock)


def test_backup_follows_no_link_in_the_state_and_overwrites_nothing(site, archive, tmp_path):
    (load(site).state / "models/link").symlink_to(tmp_path / "cluster/node1/tls/node.key")
    run("backup", site, archive, status=1)
    assert "models/link" in run("backup", site, archive, "--force")
    assert (tmp_path / "cluster/node1/tls/node.key").read_bytes() not in archive.read_bytes()


def test_damaged_archive_is_refused_unless_its_content_is_intact(archive):
    content, random = archive.read_bytes(), Random(0)
    with open_archive(archive) as intact:
        manifest = intact.manifest
    for attempt in range(600):
        position = random.randrange(len(content))
        flipped = content[:position] + bytes([content[position] ^ 1 << attempt % 8]) + content[position + 1 :]
        archive.write_bytes(flipped if attempt % 5 else content[:position])
        with contextlib.suppress(OperatorError), open_archive(archive) as opened:
            assert opened.manifest == manifest


def add_file(archive, name, content):
    """Add or replace a file, with a matching entry in the manifest."""
    with zipfile.ZipFile(archive) as source:
        files = {each: source.read(each) for each in source.namelist()}
    manifest = json.loads(files["manifest.json"])
    item = {**manifest["items"]["config/node.toml"], "size": len(content)}
    manifest["items"][name] = {**item, "sha256": hashlib.sha256(content).hexdigest()}
    with zipfile.ZipFile(archive, "w") as target:
        for each, data in {**files, name: content, "manifest.json": json.dumps(manifest)}.items():
            target.writestr(each, data)


@pytest.mark.parametrize(
    "name",
    [
        "state/../../x",
        "/x",
        "state//x",
        "config/.profile",
        "state/evidence/x",
        "state/tokens.seed",
        "trainer/x",
        "state",
    ],
)
def test_archive_with_forbidden_name_changes_nothing(archive, tmp_path, name):
    add_file(archive, name, b"x")
    before = tree(tmp_path)
    run("restore", tmp_path / "new/node.toml", archive, status=1)
    assert tree(tmp_path) == before


def test_archive_alone_does_not_choose_the_state_directory(site, archive, tmp_path):
    elsewhere = tmp_path / "elsewhere"
    add_file(archive, "config/node.toml", site.read_text().replace('"state"', f'"{elsewhere}"').encode())
    run("restore", tmp_path / "new/node.toml", archive, status=1)
    assert not elsewhere.exists()
    run("restore", tmp_path / "new/node.toml", archive, "--state", elsewhere)
    assert (elsewhere / RESTORED_MARKER).exists()


def test_restore_warns_if_the_node_was_the_only_voter(site, tmp_path):
    config = load(site)
    with ConsensusLog(config.state / "consensus") as log:
        history = VoterHistory(Membership({config.node: config.me.address}, {}), ())
        log.save(HardState(1, voter_history=history), None, None, ())
    run("backup", site, tmp_path / "b")
    assert "only voter" in run("restore", site, tmp_path / "b")


def test_backup_is_consistent_while_vote_and_log_change(site, tmp_path):
    is_done = threading.Event()

    def write():
        with ConsensusLog(load(site).state / "consensus") as log:
            for term in itertools.takewhile(lambda _: not is_done.wait(0.001), itertools.count(1)):
                log.save(HardState(term), None, None, [Entry(index=term, term=term, kind="no-op", data=b"")])

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(15):
            run("backup", site, tmp_path / "b", "--force")
    finally:
        is_done.set()
        writer.join()
    run("restore", site, tmp_path / "b")
    with ConsensusLog(load(site).state / "consensus") as log:
        assert log.hard_state.term - log.recovered.entries[-1].term in (0, 1)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_node_and_trainer_each_own_their_restored_files(site, tmp_path):
    state = load(site).state
    trainer = (state / "trainer").rename(tmp_path / "trainer")
    owners = {state: 1, site.parent / "tls": 1, trainer: 64_999}
    for directory, owner in owners.items():
        for path in (directory, *directory.rglob("*")):
            os.chown(path, owner, owner)
    state.chmod(0o711)
    run("backup", site, tmp_path / "b", "--trainer-folder", trainer)
    for directory in (site.parent, trainer):
        shutil.rmtree(directory)
    run("restore", site, tmp_path / "b", status=1)
    run("restore", site, tmp_path / "b", "--trainer-folder", trainer)
    for directory, owner in owners.items():
        assert {(p.stat().st_uid, p.stat().st_gid) for p in (directory, *directory.rglob("*"))} == {(owner, owner)}
    assert (site.stat().st_uid, state.stat().st_mode & 0o777) == (0, 0o711)


def test_records_of_datasets_are_in_directories_that_release_0_4_restores() -> None:
    restored = {"privacy", "local-layers", "own", "analyses", "trained-samples", "programs"}
    assert {row.parts[1] for row in STORED_PATHS if row.parts[0] == "trainer" and row.is_backed_up} == restored
    assert {path.split("/")[0] for path in (REVISIONS_DIR, SENT_RESULTS_DIR, VARIANTS_DIR)} <= restored
