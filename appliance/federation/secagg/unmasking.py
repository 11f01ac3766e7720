"""Reconstructs the self-mask seeds of a committed masked sum from Shamir shares."""

import itertools
from collections import Counter
from collections.abc import Sequence

from appliance.common.ids import NodeName
from appliance.federation.secagg.masking import COMMITMENT_BYTES, seed_commitment
from appliance.federation.secagg.shamir import combine_shares, interpolate
from appliance.protocol.model_metadata import MaskedSum
from appliance.protocol.secagg_messages import UnmaskShares

_MAX_SUBSETS = 200
"""The number of subsets of shares to try per seed before waiting for more holders. Some shares may be invalid."""


class SeedRecovery:
    """Collects the holders' shares for one committed sum until all seeds are recovered.

    Attributes:
        faulty_holders: holders that sent invalid shares.
    """

    def __init__(self, masked_sum: MaskedSum, threshold: int) -> None:
        self.masked_sum = masked_sum
        self._threshold = threshold
        self._messages: dict[NodeName, UnmaskShares] = {}
        self._seeds: dict[NodeName, bytes] = {}
        self.faulty_holders: set[NodeName] = set()

    def add_shares(self, holder: NodeName, message: UnmaskShares) -> None:
        """Add a holder's shares. Only its first message is used."""
        if holder in self.masked_sum.holders and holder not in self._messages:
            self._messages[holder] = message
            for index, member in enumerate(self.masked_sum.members):
                if member not in self._seeds:
                    self._recover(index, member)

    def seeds(self) -> Sequence[bytes] | None:
        """Return all seeds in the order of the members, or None while any is missing."""
        seeds = [self._seeds.get(member) for member in self.masked_sum.members]
        return None if None in seeds else [seed for seed in seeds if seed is not None]

    def _recover(self, index: int, member: NodeName) -> None:
        """Try to recover a member's seed, from the member's own message or from enough shares."""
        received = {
            self.masked_sum.holders.index(holder) + 1: message.shares[index]
            for holder, message in self._messages.items()
            if len(message.shares) == len(self.masked_sum.members)
        }
        member_message = self._messages.get(member)
        commitments = Counter(share[:COMMITMENT_BYTES] for share in received.values())
        # Require two holders to agree on the commitment: a member could send a seed other than the one it masked with.
        for commitment in (
            candidate for candidate, count in commitments.items() if count >= min(2, len(self.masked_sum.holders))
        ):
            if member_message is not None and seed_commitment(member_message.lock) == commitment:
                self._seeds[member] = member_message.lock
                return
            shares = {
                x: share[COMMITMENT_BYTES:] for x, share in received.items() if share[:COMMITMENT_BYTES] == commitment
            }
            # Try all shares first: a sum stored by an earlier version may have a lower threshold.
            subsets = itertools.chain([tuple(shares)], itertools.combinations(sorted(shares), self._threshold))
            for attempt, subset in enumerate(itertools.islice(subsets, _MAX_SUBSETS)):
                chosen = {x: shares[x] for x in subset}
                seed = combine_shares(chosen)
                if seed is not None and seed_commitment(seed) == commitment:
                    self._seeds[member] = seed
                    if attempt:
                        valid = {x for x in shares if interpolate(x, chosen) == int.from_bytes(shares[x], "big")}
                        self.faulty_holders |= {self.masked_sum.holders[x - 1] for x in shares.keys() - valid}
                    return
