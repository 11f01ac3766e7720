"""The follower's side of log replication (paper, 5.3)."""

from collections.abc import Callable

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.raft.hash_chain import is_unchained
from appliance.raft.log import Log
from appliance.raft.membership import membership_of
from appliance.raft.messages import NOTHING, AppendEntries, AppendEntriesReply, End, Entry, Index, check_sequence

Accepts = Callable[[Entry], bool]


def append(
    log: Log,
    leader: NodeName,
    message: AppendEntries,
    accepts: Accepts,
    *,
    proven: Index,
    guarded: bool,
    is_ahead: bool,
) -> AppendEntriesReply:
    """Append the leader's entries to the log, and return the reply.

    Args:
        certified_index, is_ahead: copied into the ``AppendEntriesReply``.
        bft_mode: reject uncommitted entries that the hash chain does not cover.

    Raises RemoteError, and leaves the log unchanged, if no correct leader would send the message.
    """
    previous, term = message.previous, message.term
    if not log.leads_to(previous):
        return AppendEntriesReply(term, False, previous.index, proven, _hint(log, previous.end), is_ahead)
    _check(log, leader, message, accepts, guarded=guarded)
    agreed = log.merge(previous.index, message.entries, term)
    if agreed is None:
        raise RemoteError("entries that overwrite committed ones, or ones of the same term")
    return AppendEntriesReply(term, True, agreed, proven, NOTHING, is_ahead)


def _hint(log: Log, wanted: End) -> End:
    """Return the last entry that may still match the leader's log (paper, end of 5.3)."""
    term, index = wanted
    # Same term and index but another hash: that term's leader equivocated, so fall back to the commit index.
    differs = log.term_at(index) == term
    index = log.commit if differs else log.last_up_to((term, min(index, log.last_index)))
    return log.term_at(index) or 0, index


def _check(log: Log, leader: NodeName, message: AppendEntries, accepts: Accepts, *, guarded: bool) -> None:
    """Raise RemoteError unless a correct leader could have proposed these entries."""
    check_sequence(message)
    term, is_old = message.previous.term, is_unchained(message.previous)
    for entry in message.entries:
        is_old = is_old and entry.kind != "leads"
        first = Entry(entry.index, message.term, "leads", leader.encode())
        begins = entry.term == message.term > term
        is_wrong = entry != first if begins else entry.kind == "leads" and entry.term == message.term
        term = entry.term
        if entry.index <= log.commit:
            continue
        # Entries of release 0.1 can't be checked: it had no signatures, and trusted its leaders.
        if is_wrong or (guarded if is_old else not accepts(entry)):
            raise RemoteError("an entry that no correct leader proposes")
        if entry.kind == "members":
            membership_of(entry)
