"""Reconstructs the self-mask seeds of a committed masked sum from Shamir shares."""

import itertools
from collections import defaultdict
from collections.abc import Sequence

from appliance.common.ids import NodeName
from appliance.federation.secagg.masking import COMMITMENT_BYTES, seed_commitment
from appliance.federation.secagg.shamir import combine_shares, interpolate
from appliance.protocol.model_metadata import MaskedSum
from appliance.protocol.secagg_messages import UnmaskShares

_MAX_SUBSETS = 200
"""The number of subsets of shares to try per seed before waiting for more holders. Some shares may be invalid."""

_Shares = dict[int, bytes]
"""Shamir shares of one seed by x, which is the holder's position among the sum's holders, counted from 1."""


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
        if holder not in self.masked_sum.holders or holder in self._messages:
            return

        self._messages[holder] = message
        for index, member in enumerate(self.masked_sum.members):
            if member not in self._seeds:
                self._recover(index, member)

    def seeds(self) -> Sequence[bytes] | None:
        """Return all seeds in the order of the members, or None while any is missing."""
        seeds = []
        for member in self.masked_sum.members:
            if member not in self._seeds:
                return None
            seeds.append(self._seeds[member])
        return seeds

    def _recover(self, index: int, member: NodeName) -> None:
        """Try to recover a member's seed, from the member's own message or from enough shares."""
        member_message = self._messages.get(member)
        revealed_seed = None if member_message is None else member_message.lock
        # Require two holders to agree on the commitment: a member could send a seed other than the one it masked with.
        min_agreeing_holders = min(2, len(self.masked_sum.holders))

        for commitment, shares in self._shares_by_commitment(index).items():
            if len(shares) < min_agreeing_holders:
                continue
            if revealed_seed is not None and seed_commitment(revealed_seed) == commitment:
                self._seeds[member] = revealed_seed
                return

            self._recover_from_shares(member, commitment, shares)
            if member in self._seeds:
                return

    def _shares_by_commitment(self, index: int) -> dict[bytes, _Shares]:
        """Return the shares of the seed of the member at ``index``, grouped by the commitment that came with them."""
        groups: dict[bytes, _Shares] = defaultdict(dict)
        for holder, message in self._messages.items():
            if len(message.shares) != len(self.masked_sum.members):
                continue

            x = self.masked_sum.holders.index(holder) + 1
            content = message.shares[index]
            commitment = content[:COMMITMENT_BYTES]
            groups[commitment][x] = content[COMMITMENT_BYTES:]
        return groups

    def _recover_from_shares(self, member: NodeName, commitment: bytes, shares: _Shares) -> None:
        """Record a member's seed if some subset of the shares yields a seed that matches the commitment."""
        # Try all shares first: a sum stored by an earlier version may have a lower threshold.
        full_set = tuple(shares)
        threshold_subsets = itertools.combinations(sorted(shares), self._threshold)
        subsets = itertools.chain([full_set], threshold_subsets)

        for subset in itertools.islice(subsets, _MAX_SUBSETS):
            chosen = {x: shares[x] for x in subset}
            seed = combine_shares(chosen)
            if seed is not None and seed_commitment(seed) == commitment:
                self._seeds[member] = seed
                if len(chosen) < len(shares):
                    self.faulty_holders |= self._find_faulty_holders(shares, valid_shares=chosen)
                return

    def _find_faulty_holders(self, shares: _Shares, valid_shares: _Shares) -> set[NodeName]:
        """Return the holders whose shares are not on the polynomial through ``valid_shares``."""
        faulty = set()
        for x, share in shares.items():
            if int.from_bytes(share, "big") != interpolate(x, valid_shares):
                faulty.add(self.masked_sum.holders[x - 1])
        return faulty
