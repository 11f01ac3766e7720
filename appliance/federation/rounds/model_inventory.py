"""Tracks the models on this node's disk, and decides which may be deleted."""

from collections.abc import Collection

from appliance.common.ids import Digest, Term
from appliance.federation.rounds.aggregator_view import AggregatorView


class ModelInventory:
    """The digests of the durably stored models.

    Attributes:
        stored: every stored model. The aggregator and the participant read this set.
        undecided: the models that may yet be committed, each with the term in which it was stored or acknowledged.
    """

    def __init__(self, stored: Collection[Digest], term: Term) -> None:
        self.stored = set(stored)
        self.undecided: dict[Digest, Term] = dict.fromkeys(stored, term)
        self._frozen: frozenset[Digest] | None = None

    @property
    def frozen(self) -> frozenset[Digest]:
        """An immutable copy of ``stored``, which is made once after each change."""
        if self._frozen is None:
            self._frozen = frozenset(self.stored)
        return self._frozen

    def add(self, digest: Digest) -> None:
        self.stored.add(digest)
        self._frozen = None

    def mark_decided(self, term: Term, committed: Collection[Digest]) -> None:
        """Stop tracking models that are committed, or were stored before ``term`` and so never will be.

        A model stored in term T is proposed in term T. Once an entry of a later term is committed, an entry of T that
        does not precede it can never be committed (Raft paper, section 5.4: terms in a log never decrease).
        """
        self.undecided = {
            digest: stored_term
            for digest, stored_term in self.undecided.items()
            if stored_term >= term and digest not in committed
        }

    def obsolete(self, needed: Collection[Digest]) -> frozenset[Digest]:
        """Return the models that are neither needed nor undecided."""
        return self.frozen.difference(needed, self.undecided)

    def remove(self, digests: frozenset[Digest]) -> None:
        """Forget models that were removed from disk."""
        self.stored -= digests
        self._frozen = None
        self.undecided = {digest: term for digest, term in self.undecided.items() if digest not in digests}


def models_in_use(aggregator: AggregatorView) -> frozenset[Digest]:
    """Return the models that the current round or commit needs, even if their study has been deleted."""
    digests: set[Digest] = set()
    if aggregator.plan is not None and not aggregator.can_switch_study:
        digests.update(aggregator.plan.required_models)
    if aggregator.rollback is not None:
        digests.add(aggregator.rollback.model.digest)

    current = aggregator.current_round
    if current is not None:
        digests.add(current.digest)
        if current.rollback is not None:
            digests.add(current.rollback.model.digest)
    return frozenset(digests)
