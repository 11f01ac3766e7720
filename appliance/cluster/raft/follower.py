"""The follower's side of log replication (Raft paper, 5.3)."""

from collections.abc import Callable

from appliance.cluster.raft.hash_chain import is_unchained
from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import decode_membership
from appliance.cluster.raft.messages import (
    NULL_ENTRY_ID,
    TERM_START,
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryId,
    Index,
    check_sequence,
)
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName

EntryPredicate = Callable[[Entry], bool]


def handle_append_entries(
    log: Log,
    leader: NodeName,
    message: AppendEntries,
    is_well_formed: EntryPredicate,
    *,
    certified_index: Index,
    bft_mode: bool,
    is_ahead: bool,
) -> AppendEntriesReply:
    """Append the leader's entries to the log, and return the reply.

    Args:
        certified_index, is_ahead: copied into the ``AppendEntriesReply``.
        bft_mode: reject uncommitted entries that the hash chain does not cover.

    Raises RemoteError, and leaves the log unchanged, if no correct leader would send the message.
    """
    previous = message.previous
    term = message.term
    if not log.matches(previous):
        return AppendEntriesReply(
            term=term,
            accepted=False,
            index=previous.index,
            certified_index=certified_index,
            hint=_conflict_hint(log, previous.entry_id),
            is_ahead=is_ahead,
        )
    _check_entries(log, leader, message, is_well_formed, bft_mode=bft_mode)
    match_index = log.maybe_append(previous.index, message.entries, term)
    if match_index is None:
        raise RemoteError("entries that overwrite committed ones, or ones of the same term")
    return AppendEntriesReply(
        term=term,
        accepted=True,
        index=match_index,
        certified_index=certified_index,
        hint=NULL_ENTRY_ID,
        is_ahead=is_ahead,
    )


def _conflict_hint(log: Log, previous: EntryId) -> EntryId:
    """Return the last entry that may still match the leader's log (Raft paper, end of 5.3)."""
    term, index = previous
    # Same term and index but another hash: that term's leader equivocated, so fall back to the commit index.
    hash_differs = log.term_at(index) == term
    index = log.commit if hash_differs else log.find_conflict_by_term((term, min(index, log.last_index)))
    return log.term_at(index) or 0, index


def _check_entries(
    log: Log, leader: NodeName, message: AppendEntries, is_well_formed: EntryPredicate, *, bft_mode: bool
) -> None:
    """Raise RemoteError unless a correct leader could have proposed these entries."""
    check_sequence(message)
    term = message.previous.term
    is_legacy = is_unchained(message.previous)
    for entry in message.entries:
        is_legacy = is_legacy and entry.kind != TERM_START
        expected_first = Entry(index=entry.index, term=message.term, kind=TERM_START, data=leader.encode())
        starts_term = entry.term == message.term > term
        is_malformed = (
            entry != expected_first if starts_term else entry.kind == TERM_START and entry.term == message.term
        )
        term = entry.term
        if entry.index <= log.commit:
            continue
        # Entries of release 0.1 can't be checked: it had no signatures, and trusted its leaders.
        if is_malformed or (bft_mode if is_legacy else not is_well_formed(entry)):
            raise RemoteError("an entry that no correct leader proposes")
        if entry.kind == "members":
            decode_membership(entry)
