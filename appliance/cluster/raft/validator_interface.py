"""The interface to the validator, which checks entries before this node signs or proposes them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from appliance.cluster.raft.log import Log
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import Entry, Index
from appliance.common.ids import NodeName, Term


@dataclass(frozen=True, slots=True)
class Proposal:
    """Entries to validate, with their context in the log.

    Attributes:
        term, leader: the term in which the entries are proposed, and its leader.
        membership: the latest membership before ``entries``, committed or not.
        is_bootstrap: ``membership`` is from this node's configuration, because the log has none yet.
        unapplied: the entries between the state machine's applied index and ``entries``. They need no validation.
    """

    term: Term
    leader: NodeName
    membership: Membership
    is_bootstrap: bool
    unapplied: Sequence[Entry]
    entries: Sequence[Entry]

    @classmethod
    def after(cls, log: Log, index: Index, entries: Sequence[Entry], term: Term, leader: NodeName) -> "Proposal":
        """Return the proposal of entries that follow an index of the log."""
        unapplied = log.entries(log.applied + 1, index)
        return cls(
            term=term,
            leader=leader,
            membership=log.membership_at(index),
            is_bootstrap=log.is_bootstrap_at(index),
            unapplied=unapplied,
            entries=entries,
        )


@dataclass(frozen=True, slots=True)
class Objection:
    """The validator's reason for not signing an entry.

    Attributes:
        index: the entry's log index.
        is_invalid: True if no correct leader would propose the entry; False if this node can't verify it yet.
    """

    index: Index
    reason: str
    is_invalid: bool


Validate = Callable[[Proposal], Objection | None]
