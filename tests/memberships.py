"""Memberships for tests of consensus."""

from collections.abc import Iterable

from appliance.cluster.raft.membership import Membership
from appliance.common.ids import NodeName


def make_membership(names: Iterable[NodeName], *, bft_mode: bool = True) -> Membership:
    """Return a membership of voters whose addresses are their names."""
    return Membership({name: name for name in sorted(names)}, {}, bft_mode)
