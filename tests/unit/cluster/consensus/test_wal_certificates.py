"""Recovery of BFT state from the write-ahead log: votes, quorum certificates, voter history and prepared points."""

import errno
import os
import random
import shutil
from itertools import accumulate
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from appliance.cluster.consensus import wal
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.hard_state import HardState, VoterHistory
from appliance.cluster.raft.hash_chain import GENESIS, is_unchained, next_point, unchained_point
from appliance.cluster.raft.membership import encode_membership
from appliance.cluster.raft.messages import CertifiedConfigChange, Entry, LogPoint, QuorumCertificate, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.snapshot import Compaction, Snapshot, encode_snapshot
from appliance.common.errors import StateError
from appliance.common.ids import Monotonic
from appliance.protocol.settings import Consensus
from tests.compatibility.releases.stored import NODES, unpack
from tests.memberships import make_membership
from tests.simulated.raft.keys import VirtualKeys

VOTERS = make_membership("abc")
MORE_VOTERS = VOTERS.with_learner("d", "d").with_promoted("d")
ENTRIES = (Entry(1, 1, "leads", b"a"), Entry(2, 1, "data", b"two"), Entry(3, 1, "data", b"three"))
POINTS = tuple(accumulate(ENTRIES, next_point, initial=GENESIS))
NEXT = Entry(3, 2, "leads", b"b")
"""An entry from a later leader that overwrites a prepared but uncommitted entry."""


def certify(vote: Vote) -> QuorumCertificate:
    """Return a quorum certificate for the vote, signed by a and b."""
    return QuorumCertificate(vote, {name: VirtualKeys(name).sign(encode_vote(vote)) for name in "ab"})


CONFIG_CHANGE = Entry(5, 2, "members", encode_membership(MORE_VOTERS))
BEFORE = LogPoint(2, 4, bytes(32))
OLD_STATE = HardState(1, "a", certify(Vote("trial", VOTERS.key, GENESIS, 1, "a")), voter_history=VoterHistory(VOTERS))
STATE = HardState(
    term=2,
    voted_for="b",
    term_qc=certify(Vote("trial", VOTERS.key, POINTS[3], 2, "b")),
    commit=2,
    prepared_qc=certify(Vote("held", VOTERS.key, POINTS[3])),
    entries=ENTRIES[2:],
    voter_history=VoterHistory(
        VOTERS,
        (
            CertifiedConfigChange(
                BEFORE, CONFIG_CHANGE, (), certify(Vote("sure", VOTERS.key, next_point(BEFORE, CONFIG_CHANGE)))
            ),
        ),
    ),
    high_water_marks={"a": (1, 2), "b": (1, 2)},
)
SNAPSHOT = Snapshot(2, 1, VOTERS, {"a": 1}, "a", {}, b"state", POINTS[2].chain)


def fill(directory: Path) -> None:
    with ConsensusLog(directory) as log:
        log.save(OLD_STATE, None, None, ENTRIES)


def recover(directory: Path) -> tuple[HardState, LogPoint, list[Entry]]:
    """Return the recovered state, after checking that Raft can start from it."""
    with ConsensusLog(directory) as log:
        Raft(
            node="a",
            bootstrap=VOTERS,
            settings=Consensus(),
            hard_state=log.hard_state,
            persisted=log.recovered,
            random=random.Random(1),
            now=Monotonic(0.0),
            keys=VirtualKeys("a"),
        )
        return log.hard_state, log.recovered.start, list(log.recovered.entries)


def test_full_bft_state_is_recovered(tmp_path: Path) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path) as log:
        log.save(STATE, None, 3, [NEXT])
        log.save(None, None, None, [Entry(4, 2, "data", b"four")])
    expected = STATE, GENESIS, [*ENTRIES[:2], NEXT, Entry(4, 2, "data", b"four")]
    assert recover(tmp_path) == expected
    assert recover(tmp_path) == expected


def test_certificate_saved_without_other_changes_is_recovered(tmp_path: Path) -> None:
    fill(tmp_path)
    prepared = replace(OLD_STATE, prepared_qc=STATE.prepared_qc, entries=ENTRIES)
    with ConsensusLog(tmp_path) as log:
        log.save(prepared, None, None, ())
    assert recover(tmp_path)[0] == prepared


@pytest.mark.parametrize("state", [STATE, None], ids=["with hard state", "without hard state"])
def test_full_bft_state_is_recovered_after_compaction(tmp_path: Path, state: HardState | None) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path) as log:
        log.save(STATE, None, 3, [NEXT])
        log.save(state, Compaction(SNAPSHOT, POINTS[2], (NEXT,)), None, ())
    for _ in range(2):
        assert recover(tmp_path) == (STATE, POINTS[2], [NEXT])


def test_certificate_survives_log_replacement_by_snapshot(tmp_path: Path) -> None:
    """The state after a crash during the installation of a leader's snapshot."""
    fill(tmp_path)
    with ConsensusLog(tmp_path) as log:
        log.save(STATE, None, 3, [NEXT])
    later = Snapshot(9, 2, MORE_VOTERS, {}, None, {}, b"state", bytes(32))
    (tmp_path / "snapshot").write_bytes(wal.encode_frame(encode_snapshot(later)))
    for _ in range(2):
        assert recover(tmp_path) == (replace(STATE, commit=9), later.point, [])


def test_torn_last_write_recovers_previous_certificate_state(tmp_path: Path) -> None:
    """The vote and the voter history are already durable. The rest has not been acknowledged to anyone."""
    fill(tmp_path)
    path = tmp_path / "log"
    before = path.stat().st_size
    with ConsensusLog(tmp_path) as log:
        log.save(STATE, None, 3, [NEXT])
    original = path.read_bytes()
    durable = HardState(STATE.term, STATE.voted_for, STATE.term_qc, voter_history=STATE.voter_history)
    for length in range(before, len(original), 5):
        path.write_bytes(original[:length])
        assert recover(tmp_path) == (durable, GENESIS, [*ENTRIES])
    path.write_bytes(original)
    assert recover(tmp_path)[0] == STATE


@pytest.mark.parametrize(
    ("failing", "remaining"),
    [
        pytest.param(1, OLD_STATE, id="vote"),
        pytest.param(
            2,
            replace(
                STATE,
                commit=0,
                prepared_qc=None,
                entries=(),
                voter_history=OLD_STATE.voter_history,
                high_water_marks={},
            ),
            id="voters",
        ),
        pytest.param(3, replace(STATE, commit=0, prepared_qc=None, entries=(), high_water_marks={}), id="snapshot"),
        pytest.param(4, replace(STATE, commit=2, prepared_qc=None, entries=(), high_water_marks={}), id="log"),
    ],
)
def test_crash_between_file_replacements_keeps_earlier_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: int, remaining: HardState
) -> None:
    """Each file is replaced atomically, in this order."""
    fill(tmp_path)
    real, targets = os.replace, []

    def fail(source: str, target: Path) -> None:
        targets.append(target.name)
        if len(targets) == failing:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        real(source, target)

    with ConsensusLog(tmp_path) as log:
        monkeypatch.setattr(os, "replace", fail)
        with pytest.raises(StateError, match="disk"):
            log.save(STATE, Compaction(SNAPSHOT, POINTS[2], (NEXT,)), None, ())
        monkeypatch.undo()
    assert targets == ["vote", "voters", "snapshot", "log"][:failing]
    assert recover(tmp_path) == (remaining, GENESIS, [*ENTRIES])


def test_rejects_corrupt_voters_file(tmp_path: Path) -> None:
    fill(tmp_path)
    path = tmp_path / "voters"
    original = path.read_bytes()
    for position in range(len(original)):
        path.write_bytes(original[:position] + bytes([original[position] ^ 0x5A]) + original[position + 1 :])
        with pytest.raises(StateError, match="voters is corrupt"):
            ConsensusLog(tmp_path)


def test_rejects_missing_voters_file_when_log_has_certificate(tmp_path: Path) -> None:
    fill(tmp_path)
    with ConsensusLog(tmp_path) as log:
        log.save(STATE, None, 3, [NEXT])
    (tmp_path / "voters").unlink()
    with pytest.raises(StateError, match="voters is missing"):
        ConsensusLog(tmp_path)


def test_rejects_prepared_point_with_non_contiguous_entries(tmp_path: Path) -> None:
    fill(tmp_path)
    far = Entry(9, 1, "data", b"")
    certificate = certify(Vote("held", VOTERS.key, LogPoint(1, 9, bytes(32))))
    with (tmp_path / "log").open("ab") as file:
        file.write(wal.encode_frame(msgspec.msgpack.encode([("proven", certificate, [far])])))
    with pytest.raises(StateError, match="log is corrupt"):
        ConsensusLog(tmp_path)


# --- logs written by version 0.1 --------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("stored")
    unpack("b76272b", directory)
    return directory


@pytest.mark.slow
@pytest.mark.parametrize("node", NODES)
@pytest.mark.parametrize("cluster", ["clean", "killed"])
def test_log_from_version_0_1_opens_and_accepts_new_entries(
    stored: Path, tmp_path: Path, cluster: str, node: str
) -> None:
    shutil.copytree(stored / cluster / node / "state/consensus", tmp_path, dirs_exist_ok=True)
    state, start, entries = recover(tmp_path)
    assert state == HardState(state.term, state.voted_for, commit=state.commit)
    assert (start, entries[-1].index) == (unchained_point((1, 2048)), 2048 + len(entries))
    assert state.commit > 4400
    last = unchained_point((entries[-1].term, entries[-1].index))
    first = Entry(last.index + 1, state.term + 1, "leads", b"node0")
    point = next_point(last, first)
    assert not is_unchained(point)
    certificate = certify(Vote("sure", VOTERS.key, point))
    later = replace(STATE, term=first.term, commit=point.index, prepared_qc=certificate, entries=())
    with ConsensusLog(tmp_path) as log:
        log.save(later, None, None, [first])
    assert recover(tmp_path) == (later, start, [*entries, first])
    snapshot = Snapshot(point.index, point.term, VOTERS, {}, None, {}, b"state", point.chain)
    with ConsensusLog(tmp_path) as log:
        log.save(None, Compaction(snapshot, point, ()), None, ())
    assert recover(tmp_path) == (later, point, [])
