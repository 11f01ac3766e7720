"""Puts the locks of a committed sum together again, from what its holders send."""

import itertools
from collections import Counter
from collections.abc import Sequence

from appliance.common.ids import NodeName
from appliance.common.model_metadata import MaskedSum
from appliance.crypto.shamir import combine, value_at
from appliance.exchange.secagg.masking import CHECK_BYTES, check_of
from appliance.protocol.secagg_messages import UnmaskShares

_TRIES = 200
"""How many sets of shares are tried for each lock, as some may be false; then more holders are waited for."""


class SeedRecovery:
    """One committed sum on its way to being opened.

    Attributes:
        liars: holders whose shares were false.
    """

    def __init__(self, locked: MaskedSum, threshold: int) -> None:
        self.locked = locked
        self._threshold = threshold
        self._unlocks: dict[NodeName, UnmaskShares] = {}
        self._locks: dict[NodeName, bytes] = {}
        self.liars: set[NodeName] = set()

    def take(self, holder: NodeName, unlock: UnmaskShares) -> None:
        """Take in a holder's part; the first one counts."""
        if holder in self.locked.holders and holder not in self._unlocks:
            self._unlocks[holder] = unlock
            for place, member in enumerate(self.locked.members):
                if member not in self._locks:
                    self._recover(place, member)

    def locks(self) -> Sequence[bytes] | None:
        """Return all locks, in the order of the members; None while one is missing."""
        found = [self._locks.get(member) for member in self.locked.members]
        return None if None in found else [lock for lock in found if lock is not None]

    def _recover(self, place: int, member: NodeName) -> None:
        """Find a member's lock: the member sends it, or enough others have shares of it."""
        held = {
            self.locked.holders.index(holder) + 1: unlock.shares[place]
            for holder, unlock in self._unlocks.items()
            if len(unlock.shares) == len(self.locked.members)
        }
        own = self._unlocks.get(member)
        checks = Counter(share[:CHECK_BYTES] for share in held.values())
        # One holder's word is not enough: a member could send another lock than the one in its masks.
        for check in (each for each, count in checks.items() if count >= min(2, len(self.locked.holders))):
            if own is not None and check_of(own.lock) == check:
                self._locks[member] = own.lock
                return
            shares = {x: share[CHECK_BYTES:] for x, share in held.items() if share[:CHECK_BYTES] == check}
            # All at once first: a study that an earlier version has stored may have a sum that fewer holders can open.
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
