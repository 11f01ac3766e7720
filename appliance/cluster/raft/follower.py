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
    if log.term_at(index) == term:
        # Same term and index but another hash: that term's leader equivocated, so fall back to the commit index.
        hint_index = log.commit
    else:
        search_from = min(index, log.last_index)
        hint_index = log.find_conflict_by_term((term, search_from))

    hint_term = log.term_at(hint_index) or 0
    return hint_term, hint_index


def _check_entries(
    log: Log, leader: NodeName, message: AppendEntries, is_well_formed: EntryPredicate, *, bft_mode: bool
) -> None:
    """Raise RemoteError unless a correct leader could have proposed these entries."""
    check_sequence(message)

    previous_term = message.previous.term
    is_legacy = is_unchained(message.previous)
    for entry in message.entries:
        if entry.kind == TERM_START:
            is_legacy = False
        is_leaders_term = entry.term == message.term
        starts_leaders_term = is_leaders_term and entry.term > previous_term
        previous_term = entry.term
        if entry.index <= log.commit:
            continue

        # The leader's term has exactly one ``TERM_START`` entry, which comes first and names the leader.
        if starts_leaders_term:
            expected = Entry(index=entry.index, term=message.term, kind=TERM_START, data=leader.encode())
            is_wrong_term_start = entry != expected
        else:
            is_wrong_term_start = is_leaders_term and entry.kind == TERM_START

        if is_wrong_term_start:
            is_acceptable = False
        elif is_legacy:
            # Entries of release 0.1 can't be checked: it had no signatures, and trusted its leaders.
            is_acceptable = not bft_mode
        else:
            is_acceptable = is_well_formed(entry)
        if not is_acceptable:
            raise RemoteError("an entry that no correct leader proposes")

        if entry.kind == "members":
            decode_membership(entry)  # raises if it is malformed
