"""How much of this node's time a peer may take: token buckets. Pure: time is an argument."""

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import Generic, TypeVar

from msgspec import Struct

from appliance.common.ids import Monotonic, NodeName

PATIENCE_S = 10.0
"""A peer that stays over its limit for this long does it on purpose."""
REFUSED_S = 10.0
"""Such a peer is then refused for this long."""

_BURST_S = 10.0
_EASY_BYTES_PER_S = 64 * 1024 * 1024
_REMEMBERED = 1024


class TokenBucket:
    """Tokens that come at a steady rate, up to a capacity; it begins full.

    Attributes:
        capacity: tokens that may be spent at once after a rest.
    """

    def __init__(self, per_second: float, capacity: float, now: Monotonic) -> None:
        self.capacity = capacity
        self._per_second = per_second
        self._level = capacity
        self._at = now

    def level(self, now: Monotonic) -> float:
        """Return the tokens that are there; below zero they are owed."""
        self._level = min(self.capacity, self._level + (now - self._at) * self._per_second)
        self._at = now
        return self._level

    def spend(self, amount: float, now: Monotonic) -> float:
        """Take tokens, even more than there are; return the seconds until nothing is owed."""
        self._level = self.level(now) - amount
        return max(0.0, -self._level / self._per_second)

    def spend_if_there(self, now: Monotonic) -> bool:
        """Take one token if there is one; tell whether there was."""
        if self.level(now) < 1:
            return False
        self._level -= 1
        return True


class Limits(Struct, frozen=True):
    """What one peer may send: a steady rate, and what may come at once after a rest."""

    messages_per_s: float
    messages_at_once: float
    bytes_per_s: float
    bytes_at_once: float


def limits_of(members: int, max_message_bytes: int) -> Limits:
    """Return what a peer in a cluster of this size may send, so that no honest round ever waits.

    In one round a peer may send a model for each member (as leader to those that fetch it, or handing on what others
    seal) and two of its own (update, proposed model). With receipts, tokens, openings and answers, that is about four
    messages for each member. Two such rounds, with the longest messages allowed, may come at once. The steady rate is
    one such round a second, or what a machine takes in beside its work if that is less; at least one message.
    """
    messages_per_s = 20.0 + 4.0 * members
    round_bytes = (members + 2) * max_message_bytes
    return Limits(
        messages_per_s=messages_per_s,
        messages_at_once=_BURST_S * messages_per_s,
        bytes_per_s=float(max(max_message_bytes, min(round_bytes, _EASY_BYTES_PER_S))),
        bytes_at_once=2.0 * round_bytes,
    )


class PeerQuota:
    """What one peer may still send. Over its rate, a peer waits; if it still goes on, it is refused for a while."""

    def __init__(self, limits: Limits, now: Monotonic) -> None:
        self._messages = TokenBucket(limits.messages_per_s, limits.messages_at_once, now)
        self._bytes = TokenBucket(limits.bytes_per_s, limits.bytes_at_once, now)
        self._owes_since: Monotonic | None = None
        self._refused_until = now

    def spend(self, size: int, now: Monotonic, *, messages: int = 1) -> float:
        """Count a message of ``size`` bytes; return for how many seconds nothing more is to be read from this peer."""
        wait_s = max(self._messages.spend(messages, now), self._bytes.spend(size, now))
        if self._has_rested(now):
            self._owes_since = None
        elif wait_s > 0 and self._owes_since is None:
            self._owes_since = now
        elif self._owes_since is not None and now - self._owes_since > PATIENCE_S:
            self._refuse(now)
        return wait_s

    def spend_received(self, size: int, now: Monotonic, *, messages: int) -> float:
        """As ``spend``, for a batch that was read at once: one that alone exceeds ``PATIENCE_S`` is a flood."""
        wait_s = self.spend(size, now, messages=messages)
        if wait_s > PATIENCE_S:
            self._refuse(now)
        return wait_s

    def _refuse(self, now: Monotonic) -> None:
        self._owes_since = None
        self._refused_until = Monotonic(now + REFUSED_S)

    def refused_s(self, now: Monotonic) -> float:
        """Return for how many seconds more the peer is refused; 0 if it is not."""
        return max(0.0, self._refused_until - now)

    def _has_rested(self, now: Monotonic) -> bool:
        return all(bucket.level(now) >= bucket.capacity / 2 for bucket in (self._messages, self._bytes))


class KeyedRateLimiter:
    """Lets each source through at a steady rate. Memory is bounded: the longest-unseen source is forgotten first."""

    def __init__(self, per_second: float, at_once: float) -> None:
        self._per_second = per_second
        self._at_once = at_once
        self._buckets: OrderedDict[Hashable, TokenBucket] = OrderedDict()

    def admits(self, source: Hashable, now: Monotonic) -> bool:
        """Tell whether it is this source's turn, and if so, count it."""
        bucket = self._buckets.get(source)
        if bucket is None:
            bucket = self._buckets[source] = TokenBucket(self._per_second, self._at_once, now)
        self._buckets.move_to_end(source)
        if len(self._buckets) > _REMEMBERED:
            self._buckets.popitem(last=False)
        return bucket.spend_if_there(now)


# A room with few places, in which the oldest guest gives way to the newest.


Guest = TypeVar("Guest", bound=Hashable)


class EvictingSet(Generic[Guest]):
    """Guests with a size, each of a group; their sizes are bounded for each group, and over all.

    An honest guest is done soon, and an attacker's stays for ever. So a full room shows out its oldest guest; if the
    newcomer's group is full, that group's oldest.

    Attributes:
        per_group: bound of the sum of sizes in one group; None for no bound. A guest that alone is larger has the group
            to itself.
        total: the same over all groups.
    """

    def __init__(self, *, per_group: int | None = None, total: int | None = None) -> None:
        self.per_group = per_group
        self.total = total
        self._size = 0
        self._guests: dict[Guest, tuple[Hashable, int]] = {}
        self._groups: dict[Hashable, dict[Guest, int]] = {}

    def __len__(self) -> int:
        return len(self._guests)

    def __iter__(self) -> Iterator[Guest]:
        """The guests that are in, oldest first; a copy, so that they may leave meanwhile."""
        return iter(tuple(self._guests))

    def enter(self, guest: Guest, group: Hashable, size: int = 1) -> list[Guest]:
        """Let a guest in, as the newest; return who had to leave for it."""
        self.leave(guest)
        shown_out = []
        members = self._groups.get(group, {})
        while members and self.per_group is not None and sum(members.values()) + size > self.per_group:
            shown_out.append(self._leave_first(members))
        while self._guests and self.total is not None and self._size + size > self.total:
            shown_out.append(self._leave_first(self._guests))
        self._guests[guest] = group, size
        self._groups.setdefault(group, {})[guest] = size
        self._size += size
        return shown_out

    def leave(self, guest: Guest) -> None:
        """Let a guest go; one that is not in changes nothing."""
        if guest not in self._guests:
            return
        group, size = self._guests.pop(guest)
        self._size -= size
        members = self._groups[group]
        del members[guest]
        if not members:
            del self._groups[group]

    def _leave_first(self, guests: dict[Guest, tuple[Hashable, int]] | dict[Guest, int]) -> Guest:
        oldest = next(iter(guests))
        self.leave(oldest)
        return oldest


# Remembers the ids of messages that came, in bounded memory that no peer can flush for the others.


class DedupCache:
    """Remembers the newest ids that each peer delivered, ``capacity`` over all peers.

    When the memory is full, the peer with the most ids loses its oldest one. So a peer that floods it soon has the
    most, and from then on flushes only its own. An id that several peers delivered is kept for each, so that none of
    them can have it forgotten for the others.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._size = 0
        self._of_peer: dict[NodeName, dict[bytes, None]] = {}

    def __len__(self) -> int:
        return self._size

    def first(self, peer: NodeName, identifier: bytes) -> bool:
        """Tell whether no peer delivered this id before, as far as is remembered; and remember it."""
        is_first = not any(identifier in held for held in self._of_peer.values())
        held = self._of_peer.setdefault(peer, {})
        if identifier not in held:
            held[identifier] = None
            self._size += 1
            if self._size > self._capacity:
                self._forget_one()
        return is_first

    def _forget_one(self) -> None:
        greatest = max(self._of_peer, key=lambda peer: len(self._of_peer[peer]))
        held = self._of_peer[greatest]
        del held[next(iter(held))]
        self._size -= 1
        if not held:
            del self._of_peer[greatest]
