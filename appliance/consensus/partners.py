"""With whom a node exchanges messages: the members, and for a while those that have left. Pure."""

from collections.abc import Mapping

from appliance.words.ids import Monotonic, NodeName
from appliance.words.settings import Member

FAREWELL_S = 60.0
"""Seconds for which a removed node is still heard. If it missed its removal, it asks for votes, and is told."""


class PeerAddresses:
    """Where each of them is reached."""

    def __init__(self) -> None:
        self._members: dict[NodeName, Member] = {}
        self._left: dict[NodeName, tuple[Member, Monotonic]] = {}

    def set_members(self, members: Mapping[NodeName, Member], now: Monotonic) -> None:
        """These are the members now."""
        until = Monotonic(now + FAREWELL_S)
        left = {**self._left, **{name: (member, until) for name, member in self._members.items()}}
        self._left = {name: place for name, place in left.items() if name not in members}
        self._members = dict(members)

    def expire(self, now: Monotonic) -> bool:
        """Forget those that left long ago; say whether there were any."""
        staying = {name: (member, until) for name, (member, until) in self._left.items() if now < until}
        expired, self._left = len(staying) < len(self._left), staying
        return expired

    @property
    def places(self) -> dict[NodeName, Member]:
        return {**{name: member for name, (member, _) in self._left.items()}, **self._members}
