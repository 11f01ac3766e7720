"""Reconstructs the self-mask seeds of a committed masked sum from Shamir shares."""

import itertools
from collections import Counter
from collections.abc import Sequence

from appliance.common.ids import NodeName
from appliance.common.model_metadata import MaskedSum
from appliance.crypto.shamir import combine, value_at
from appliance.exchange.secagg.masking import CHECK_BYTES, check_of
from appliance.protocol.secagg_messages import UnmaskShares

_TRIES = 200
"""Subsets of shares to try per seed, since some shares may be invalid, before waiting for more holders."""


class SeedRecovery:
    """Collects the holders' shares for one committed sum until all seeds are recovered.

    Attributes:
        faulty_holders: holders that sent invalid shares.
    """

    def __init__(self, locked: MaskedSum, threshold: int) -> None:
        self.locked = locked
        self._threshold = threshold
        self._unlocks: dict[NodeName, UnmaskShares] = {}
        self._locks: dict[NodeName, bytes] = {}
        self.liars: set[NodeName] = set()

    def take(self, holder: NodeName, unlock: UnmaskShares) -> None:
        """Add a holder's shares. Only its first message is used."""
        if holder in self.locked.holders and holder not in self._unlocks:
            self._unlocks[holder] = unlock
            for place, member in enumerate(self.locked.members):
                if member not in self._locks:
                    self._recover(place, member)

    def locks(self) -> Sequence[bytes] | None:
        """Return all seeds in the order of the members, or None while any is missing."""
        found = [self._locks.get(member) for member in self.locked.members]
        return None if None in found else [lock for lock in found if lock is not None]

    def _recover(self, place: int, member: NodeName) -> None:
        """Try to recover a member's seed, from the member's own message or from enough shares."""
        held = {
            self.locked.holders.index(holder) + 1: unlock.shares[place]
            for holder, unlock in self._unlocks.items()
            if len(unlock.shares) == len(self.locked.members)
        }
        own = self._unlocks.get(member)
        checks = Counter(share[:CHECK_BYTES] for share in held.values())
        # Require two holders to agree on the commitment: a member could send a seed other than the one it masked with.
        for check in (each for each, count in checks.items() if count >= min(2, len(self.locked.holders))):
            if own is not None and check_of(own.lock) == check:
                self._locks[member] = own.lock
                return
            shares = {x: share[CHECK_BYTES:] for x, share in held.items() if share[:CHECK_BYTES] == check}
            # Try all shares first: a sum stored by an earlier version may have a lower threshold.
            some_of = itertools.chain([tuple(shares)], itertools.combinations(sorted(shares), self._threshold))
            for tried, some in enumerate(itertools.islice(some_of, _TRIES)):
                chosen = {x: shares[x] for x in some}
                lock = combine(chosen)
                if lock is not None and check_of(lock) == check:
                    self._locks[member] = lock
                    if tried:
                        true = {x for x in shares if value_at(x, chosen) == int.from_bytes(shares[x], "big")}
                        self.liars |= {self.locked.holders[x - 1] for x in shares.keys() - true}
                    return
