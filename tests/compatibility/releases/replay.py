"""Replays the consensus logs of the stored clusters, without running a node.

``python -m tests.compatibility.releases.replay`` prints the hashes of the replicated states as JSON.
"""

import hashlib
import json
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.disaster_recovery import recover_log
from appliance.cluster.raft.membership import decode_membership
from appliance.cluster.raft.messages import Entry
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.operator_requests import CommittedChange, ProtocolUpgrade
from tests.archives import DATA_FILTER

HERE = Path(__file__).parent
ARCHIVES = tuple(sorted(str(file.relative_to(HERE)) for file in HERE.rglob("*.tar.xz")))


def replay_steps(state: Path) -> Iterator[Studies]:
    """Yield a node's replicated state after its snapshot, and after each committed entry. It is always one object."""
    with ConsensusLog(state / "consensus") as wal:
        snapshot, entries = recover_log(wal.hard_state, wal.recovered).drain_committed()

    studies = Studies() if snapshot is None else Studies.decode(snapshot.state)
    yield studies
    for entry in entries:
        _apply(studies, entry)
        yield studies


def replay(state: Path) -> Studies:
    """Return a node's replicated state after all committed entries."""
    *_, studies = replay_steps(state)
    return studies


def _apply(studies: Studies, entry: Entry) -> None:
    if entry.kind == "members":
        membership = decode_membership(entry)
        studies.on_members_changed(membership.entries, membership.learners)
    if entry.kind != "data":
        return

    match studies.decode_entry(entry.data):
        case CommittedChange() as change:
            studies.apply_change(change)
        case ProtocolUpgrade() as upgrade:
            studies.upgrade(upgrade)
        case MaskedSum() as masked_sum:
            studies.apply_masked_sum(masked_sum)
        case GlobalModel() as model:
            studies.apply_model(model)


def unpack_logs(archive: str, folder: Path) -> list[Path]:
    """Extract only the consensus files of an archive, and return the nodes' state directories."""
    with tarfile.open(HERE / archive) as tar:
        tar.extractall(folder, (member for member in tar if "/consensus/" in member.name), **DATA_FILTER)
    return sorted(log.parents[1] for log in folder.rglob("consensus/log"))


def hash_logs(archive: str, folder: Path) -> dict[str, str]:
    """Return, for each node of an archive, one hash over all its states. A node can take a snapshot of any of them."""
    hashes = {}
    for state in unpack_logs(archive, folder):
        digest = hashlib.sha256()
        for studies in replay_steps(state):
            digest.update(studies.encode())
        hashes[str(state.parent.relative_to(folder))] = digest.hexdigest()
    return hashes


if __name__ == "__main__":
    recorded = {}
    for name in ARCHIVES:
        with tempfile.TemporaryDirectory() as scratch:
            recorded[name] = hash_logs(name, Path(scratch))
    print(json.dumps(recorded, indent=1))
