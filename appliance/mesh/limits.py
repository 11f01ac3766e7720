"""Per-peer resource limits: token buckets, a bounded evicting set and a deduplication cache.

Sans-I/O: the current time is passed as an argument.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import Generic, TypeVar

from msgspec import Struct

from appliance.common.ids import Monotonic, NodeName

PATIENCE_S = 10.0
"""A peer that exceeds its rate limit for this long is assumed to do so deliberately."""
REFUSED_S = 10.0
"""Such a peer is then rejected for this long."""

_BURST_S = 10.0
_EASY_BYTES_PER_S = 64 * 1024 * 1024
_REMEMBERED = 1024


class TokenBucket:
    """A token bucket that starts full.

    Attributes:
        capacity: the burst size.
    """

    def __init__(self, per_second: float, capacity: float, now: Monotonic) -> None:
        self.capacity = capacity
        self._per_second = per_second
        self._level = capacity
        self._at = now

    def level(self, now: Monotonic) -> float:
        """Return the number of available tokens. It is negative while the bucket is in debt."""
        self._level = min(self.capacity, self._level + (now - self._at) * self._per_second)
        self._at = now
        return self._level

    def spend(self, amount: float, now: Monotonic) -> float:
        """Consume tokens, going into debt if necessary. Return the seconds until the debt is repaid."""
        self._level = self.level(now) - amount
        return max(0.0, -self._level / self._per_second)

    def spend_if_there(self, now: Monotonic) -> bool:
        """Consume one token if available, and return whether it was."""
        if self.level(now) < 1:
            return False
        self._level -= 1
        return True


class Limits(Struct, frozen=True):
    """The rate limits of one peer: sustained rates (``*_per_s``) and burst sizes (``*_at_once``)."""

    messages_per_s: float
    messages_at_once: float
    bytes_per_s: float
    bytes_at_once: float


def limits_of(members: int, max_message_bytes: int) -> Limits:
    """Return per-peer limits for a cluster of this size, high enough that an honest round is never throttled.

    In one round a peer may send one model per member (as the aggregator to those that fetch it, or when forwarding
    others' envelopes) and two of its own (update, proposed model). With receipts, tokens, round announcements and
    replies, that is about four messages per member. The burst size covers two such rounds with maximum-size messages.
    The sustained rate is one such round per second, capped at what a machine can receive alongside its other work, but
    at least one message per second.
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
    """The quota of one peer. A peer that exceeds its rate is throttled and, if it persists, temporarily rejected."""

    def __init__(self, limits: Limits, now: Monotonic) -> None:
        self._messages = TokenBucket(limits.messages_per_s, limits.messages_at_once, now)
        self._bytes = TokenBucket(limits.bytes_per_s, limits.bytes_at_once, now)
        self._owes_since: Monotonic | None = None
        self._refused_until = now

    def spend(self, size: int, now: Monotonic, *, messages: int = 1) -> float:
        """Charge a message of ``size`` bytes. Return the seconds for which to pause reading from this peer."""
        wait_s = max(self._messages.spend(messages, now), self._bytes.spend(size, now))
        if self._has_rested(now):
            self._owes_since = None
        elif wait_s > 0 and self._owes_since is None:
            self._owes_since = now
        elif self._owes_since is not None and now - self._owes_since > PATIENCE_S:
            self._refuse(now)
        return wait_s

    def spend_received(self, size: int, now: Monotonic, *, messages: int) -> float:
        """Like ``spend``, for a batch that was already read. A wait over ``GRACE_PERIOD_S`` counts as a flood."""
        wait_s = self.spend(size, now, messages=messages)
        if wait_s > PATIENCE_S:
            self._refuse(now)
        return wait_s

    def _refuse(self, now: Monotonic) -> None:
        self._owes_since = None
        self._refused_until = Monotonic(now + REFUSED_S)

    def refused_s(self, now: Monotonic) -> float:
        """Return the remaining seconds for which the peer is rejected, or 0."""
        return max(0.0, self._refused_until - now)

    def _has_rested(self, now: Monotonic) -> bool:
        return all(bucket.level(now) >= bucket.capacity / 2 for bucket in (self._messages, self._bytes))


class KeyedRateLimiter:
    """A token bucket per source. Memory is bounded by evicting the least recently seen source."""

    def __init__(self, per_second: float, at_once: float) -> None:
        self._per_second = per_second
        self._at_once = at_once
        self._buckets: OrderedDict[Hashable, TokenBucket] = OrderedDict()

    def admits(self, source: Hashable, now: Monotonic) -> bool:
        """Return whether the source is within its rate, and if so, consume a token."""
        bucket = self._buckets.get(source)
        if bucket is None:
            bucket = self._buckets[source] = TokenBucket(self._per_second, self._at_once, now)
        self._buckets.move_to_end(source)
        if len(self._buckets) > _REMEMBERED:
            self._buckets.popitem(last=False)
        return bucket.spend_if_there(now)


Guest = TypeVar("Guest", bound=Hashable)


class EvictingSet(Generic[Guest]):
    """A size-bounded set with per-group limits. Adding to a full set evicts the oldest items.

    Honest clients finish quickly while an attacker's linger, so the oldest item is evicted first. If the new item's
    group is full, the oldest item of that group is evicted.

    Attributes:
        per_group: the limit on the total size of one group, or None. An item that exceeds it is admitted alone.
        total: the same limit across all groups.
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
        """Iterate over a copy of the items, oldest first, so that items can be removed during iteration."""
        return iter(tuple(self._guests))

    def enter(self, guest: Guest, group: Hashable, size: int = 1) -> list[Guest]:
        """Add an item as the newest, and return the items that it evicted."""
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
        """Remove an item if it is present."""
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


class DedupCache:
    """Remembers the most recent message IDs of each peer, up to ``capacity`` in total.

    When the cache is full, the peer with the most IDs loses its oldest. A flooding peer soon has the most, and then
    only evicts its own. An ID from several peers is stored for each, so none of them can evict it for the others.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._size = 0
        self._of_peer: dict[NodeName, dict[bytes, None]] = {}

    def __len__(self) -> int:
        return self._size

    def first(self, peer: NodeName, identifier: bytes) -> bool:
        """Record an ID, and return whether it is new, i.e. not cached for any peer."""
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
