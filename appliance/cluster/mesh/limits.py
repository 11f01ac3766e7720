"""Per-peer resource limits: token buckets, a bounded evicting set and a deduplication cache.

Sans-I/O: the current time is passed as an argument.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import Generic, TypeVar

from msgspec import Struct

from appliance.common.ids import Monotonic, NodeName

GRACE_PERIOD_S = 10.0
"""A peer that exceeds its rate limit for this long is assumed to do so deliberately."""
BAN_DURATION_S = 10.0
"""The time for which a peer is rejected after it has exceeded its rate limit for ``GRACE_PERIOD_S``."""

_BURST_S = 10.0
_SUSTAINABLE_BYTES_PER_S = 64 * 1024 * 1024
_MAX_SOURCES = 1024


class TokenBucket:
    """A token bucket that starts full.

    Attributes:
        capacity: the burst size.
    """

    def __init__(self, per_second: float, capacity: float, now: Monotonic) -> None:
        self.capacity = capacity
        self._per_second = per_second
        self._level = capacity
        self._updated_at = now

    def level(self, now: Monotonic) -> float:
        """Return the number of available tokens. It is negative while the bucket is in debt."""
        refill = (now - self._updated_at) * self._per_second
        self._level = min(self.capacity, self._level + refill)
        self._updated_at = now
        return self._level

    def spend(self, amount: float, now: Monotonic) -> float:
        """Consume tokens, going into debt if necessary. Return the seconds until the debt is repaid."""
        self._level = self.level(now) - amount
        debt = -self._level
        return max(0.0, debt / self._per_second)

    def try_spend(self, now: Monotonic) -> bool:
        """Consume one token and return True, or return False if none is available."""
        if self.level(now) < 1:
            return False
        self._level -= 1
        return True


class RateLimits(Struct, frozen=True):
    """The rate limits of one peer: sustained rates (``*_per_s``) and burst sizes (``*_at_once``)."""

    messages_per_s: float
    messages_at_once: float
    bytes_per_s: float
    bytes_at_once: float


def compute_rate_limits(members: int, max_message_bytes: int) -> RateLimits:
    """Return per-peer limits for a cluster of this size, high enough that an honest round is never throttled.

    In one training round, a peer may send one model-sized message per member (as the aggregator, to those that fetch
    the model, or when forwarding others' encrypted updates) and two of its own (its update and a proposed model). With
    acknowledgements, blind-signature tokens, round announcements and replies, that is about four messages per member.

    The burst size covers two such rounds with maximum-size messages. The sustained rate is one such round per second,
    capped at what a machine can receive alongside its other work, but at least one maximum-size message per second.
    """
    messages_per_s = 20.0 + 4.0 * members
    round_bytes = (members + 2) * max_message_bytes
    capped_bytes_per_s = min(round_bytes, _SUSTAINABLE_BYTES_PER_S)
    bytes_per_s = max(max_message_bytes, capped_bytes_per_s)
    return RateLimits(
        messages_per_s=messages_per_s,
        messages_at_once=_BURST_S * messages_per_s,
        bytes_per_s=float(bytes_per_s),
        bytes_at_once=2.0 * round_bytes,
    )


class PeerQuota:
    """The quota of one peer. A peer that exceeds its rate is throttled and, if it persists, temporarily rejected."""

    def __init__(self, limits: RateLimits, now: Monotonic) -> None:
        self._messages = TokenBucket(limits.messages_per_s, limits.messages_at_once, now)
        self._bytes = TokenBucket(limits.bytes_per_s, limits.bytes_at_once, now)
        self._in_debt_since: Monotonic | None = None
        self._banned_until = now

    def spend(self, size: int, now: Monotonic, *, messages: int = 1) -> float:
        """Charge a message of ``size`` bytes. Return the seconds for which to pause reading from this peer."""
        messages_wait_s = self._messages.spend(messages, now)
        bytes_wait_s = self._bytes.spend(size, now)
        wait_s = max(messages_wait_s, bytes_wait_s)

        if self._has_recovered(now):
            self._in_debt_since = None
        elif self._in_debt_since is None:
            if wait_s > 0:
                self._in_debt_since = now
        elif now - self._in_debt_since > GRACE_PERIOD_S:
            self._ban(now)
        return wait_s

    def spend_received(self, size: int, now: Monotonic, *, messages: int) -> float:
        """Like ``spend``, for data that was already read. A pause over ``GRACE_PERIOD_S`` bans the peer at once."""
        wait_s = self.spend(size, now, messages=messages)
        if wait_s > GRACE_PERIOD_S:
            self._ban(now)
        return wait_s

    def _ban(self, now: Monotonic) -> None:
        self._in_debt_since = None
        self._banned_until = Monotonic(now + BAN_DURATION_S)

    def ban_remaining_s(self, now: Monotonic) -> float:
        """Return the remaining seconds for which the peer is rejected; 0 if it is not banned."""
        return max(0.0, self._banned_until - now)

    def _has_recovered(self, now: Monotonic) -> bool:
        """Return whether both token buckets are at least half full."""
        return all(bucket.level(now) >= bucket.capacity / 2 for bucket in (self._messages, self._bytes))


class KeyedRateLimiter:
    """A token bucket per source. Memory is bounded by evicting the least recently seen source."""

    def __init__(self, per_second: float, burst: float) -> None:
        self._per_second = per_second
        self._burst = burst
        self._buckets: OrderedDict[Hashable, TokenBucket] = OrderedDict()

    def allow(self, source: Hashable, now: Monotonic) -> bool:
        """Return whether the source is within its rate, and if so, consume a token."""
        return self.bucket(source, now).try_spend(now)

    def bucket(self, source: Hashable, now: Monotonic) -> TokenBucket:
        """Return the source's token bucket, and mark the source as the most recently seen."""
        bucket = self._buckets.get(source)
        if bucket is None:
            bucket = TokenBucket(self._per_second, self._burst, now)
            self._buckets[source] = bucket

        self._buckets.move_to_end(source)
        if len(self._buckets) > _MAX_SOURCES:
            self._buckets.popitem(last=False)
        return bucket


Item = TypeVar("Item", bound=Hashable)


class EvictingSet(Generic[Item]):
    """A size-bounded set with per-group limits. Adding to a full set evicts the oldest items.

    Items are connections, grouped by client. Honest clients finish quickly while an attacker's connections linger, so
    the oldest item is evicted first. If the new item's group is full, the oldest item of that group is evicted.

    Attributes:
        per_group: the limit on the summed item sizes of one group, or None for no limit. An item that is larger than
            the limit is still added, after the rest of its group has been evicted.
        total: the limit on the summed sizes of all items, applied in the same way.
    """

    def __init__(self, *, per_group: int | None = None, total: int | None = None) -> None:
        self.per_group = per_group
        self.total = total
        self._size = 0
        self._items: dict[Item, tuple[Hashable, int]] = {}
        self._groups: dict[Hashable, dict[Item, int]] = {}

    def __iter__(self) -> Iterator[Item]:
        """Iterate over a copy of the items, oldest first, so that items can be removed during iteration."""
        return iter(tuple(self._items))

    def add(self, item: Item, group: Hashable, size: int = 1) -> list[Item]:
        """Add an item as the newest, and return the items that it evicted."""
        self.discard(item)

        evicted = []
        group_items = self._groups.get(group, {})
        if self.per_group is not None:
            while group_items and sum(group_items.values()) + size > self.per_group:
                oldest = self._evict_oldest(group_items)
                evicted.append(oldest)
        if self.total is not None:
            while self._items and self._size + size > self.total:
                oldest = self._evict_oldest(self._items)
                evicted.append(oldest)

        self._items[item] = group, size
        self._groups.setdefault(group, {})[item] = size
        self._size += size
        return evicted

    def discard(self, item: Item) -> None:
        """Remove an item if it is present."""
        if item not in self._items:
            return

        group, size = self._items.pop(item)
        self._size -= size

        group_items = self._groups[group]
        del group_items[item]
        if not group_items:
            del self._groups[group]

    def _evict_oldest(self, items: dict[Item, tuple[Hashable, int]] | dict[Item, int]) -> Item:
        oldest = next(iter(items))
        self.discard(oldest)
        return oldest


class DedupCache:
    """Remembers the most recent message IDs of each peer, up to ``capacity`` in total.

    When the cache is full, the peer with the most IDs loses its oldest. A flooding peer soon has the most, and then
    only evicts its own. An ID from several peers is stored for each, so none of them can evict it for the others.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._size = 0
        self._ids_by_peer: dict[NodeName, dict[bytes, None]] = {}

    def add_if_new(self, peer: NodeName, identifier: bytes) -> bool:
        """Record an ID, and return whether it is new, i.e. not cached for any peer."""
        is_new = not any(identifier in ids for ids in self._ids_by_peer.values())

        ids = self._ids_by_peer.setdefault(peer, {})
        if identifier not in ids:
            ids[identifier] = None
            self._size += 1
            if self._size > self._capacity:
                self._evict_one()
        return is_new

    def _evict_one(self) -> None:
        largest_peer = max(self._ids_by_peer, key=lambda peer: len(self._ids_by_peer[peer]))
        ids = self._ids_by_peer[largest_peer]
        oldest = next(iter(ids))
        del ids[oldest]
        self._size -= 1
        if not ids:
            del self._ids_by_peer[largest_peer]
