"""Following a leader that has shown who voted for it: its entries (paper, 5.3)."""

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
    """Take in entries of the leader, and return what to answer.

    Args:
        proven, is_ahead: see there.
        guarded: the cluster bears liars, so each entry must be one that signatures cover.

    Raises RemoteError on what no correct leader sends; nothing has changed then.
    """
    previous, term = message.previous, message.term
    if not log.leads_to(previous):
        return AppendEntriesReply(term, False, previous.index, proven, _hint(log, previous.end), is_ahead)
    _check(log, leader, message, accepts, guarded=guarded)
    agreed = log.merge(previous.index, message.entries, term)
    if agreed is None:
        raise RemoteError("entries in the place of others that stand")
    return AppendEntriesReply(term, True, agreed, proven, NOTHING, is_ahead)


def _hint(log: Log, wanted: End) -> End:
    """Return the end of this log as far as it can still equal the leader's (paper, end of 5.3)."""
    term, index = wanted
    # If some leader of that term told different stories: begin where all agree.
    differs = log.term_at(index) == term
    index = log.commit if differs else log.last_up_to((term, min(index, log.last_index)))
    return log.term_at(index) or 0, index


def _check(log: Log, leader: NodeName, message: AppendEntries, accepts: Accepts, *, guarded: bool) -> None:
    """Raise RemoteError unless a correct leader can have proposed these entries."""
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
        # What version 0.1 left is judged by nobody: it signed nothing, and its leaders were believed.
        if is_wrong or (guarded if is_old else not accepts(entry)):
            raise RemoteError("an entry that no correct leader proposes")
        if entry.kind == "members":
            membership_of(entry)
