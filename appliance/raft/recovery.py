"""A new cluster from what one node of the old one knows, if too many of the others are lost for good.

To the log of that node comes one more entry, which says that this node is the only member, and which nobody has signed.
A snapshot then takes the place of all entries. So no signature of the old cluster leads anywhere in the new one.
"""

from appliance.common.ids import Term
from appliance.raft.hard_state import HardState, VoterHistory
from appliance.raft.log import Log
from appliance.raft.membership import Membership, encode_membership
from appliance.raft.messages import Entry
from appliance.raft.snapshot import Compaction, PersistedLog

TERMS = 1_000_000
"""A new beginning has the next multiple of this as its term.

The old cluster never gets there, even if nodes that seemed lost go on, because terms rise one by one. So nobody in the
new one follows an old leader, whoever the members are. And the terms of a lineage tell where each beginning was.
"""


def known_log(state: HardState, kept: PersistedLog) -> Log:
    """Return a node's log up to the last entry that may have been committed, with all of it committed.

    That is what is committed here, and what a quorum held (``Evidence``): it may be committed on nodes that are lost.
    Raises ValueError if what was kept contradicts itself.
    """
    log = Log(kept, state.commit, Membership({}))
    if state.proof is None:  # nothing was ever signed, as in version 0.1: any entry may be committed
        log.advance(log.last_index)
        return log
    mark = state.proof.claim.mark
    log.bring_back(mark, state.entries)
    if not log.leads_to(mark):
        raise ValueError(f"the log does not lead to entry {mark.index} of term {mark.term}, which a quorum has signed")
    log.advance(mark.index)
    log.truncate(log.commit + 1)
    return log


def begin_anew(log: Log, latest: Term, members: Membership) -> None:
    """Add the entry with which the new cluster begins; ``latest``: the term that this node has reached."""
    term = (latest // TERMS + 1) * TERMS
    log.append([Entry(log.last_index + 1, term, "members", encode_membership(members))])
    log.advance(log.last_index)


def as_beginning(log: Log, state: bytes) -> tuple[HardState, Compaction]:
    """Return what the new cluster's first node begins with; ``state``: what all entries amount to."""
    log.compact(log.commit, state, keep=0)
    compaction, _, _ = log.drain()
    assert compaction is not None  # noqa: S101 - it was compacted just now
    return HardState(term=log.last_term, commit=log.commit, roll=VoterHistory(log.membership)), compaction
