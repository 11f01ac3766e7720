"""Measures the model-sized transfers of a node: their progress, their rate, and when bytes last moved."""

import contextlib
import math
import statistics
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from typing import NamedTuple

from appliance.common.clock import Clock
from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.transfer_messages import DownloadKind

_RATE_WINDOW_S = 10.0
_SAMPLE_INTERVAL_S = 0.5
_MIN_WAIT_S = 2.0
_SLOW_FACTOR = 3.0


class _Sample(NamedTuple):
    """The bytes of a transfer that were done at a point in time."""

    at: Monotonic
    done: int


class Transfer:
    """The progress of one incoming transfer, in bytes.

    Attributes:
        moving_s: the time from the transfer's first byte to its latest byte.
        is_anonymous: whether the data may be an envelope that is relayed to hide its author. The leader must not learn
            of such a transfer.
        download: why the node needs the model, if the transfer downloads a whole model by its digest; otherwise None.
        waited_s: the time spent waiting for each peer, after the first byte from that peer.
    """

    def __init__(self, total: int, clock: Clock, *, is_anonymous: bool) -> None:
        self.total = total
        self.done = 0
        self.moving_s = 0.0
        self.waited_s: defaultdict[NodeName, float] = defaultdict(float)
        self._first_at: Monotonic | None = None
        self.is_anonymous = is_anonymous
        self.download: DownloadKind | None = None
        self.started_at = clock()
        self._clock = clock
        self._samples = deque([_Sample(at=self.started_at, done=0)])

    def add(self, count: int) -> None:
        """Record that ``count`` more bytes have arrived."""
        self.done += count
        now = self._clock()
        if self._first_at is None:
            self._first_at = now
        self.moving_s = now - self._first_at

        if now >= self._samples[-1].at + _SAMPLE_INTERVAL_S:
            self._samples.append(_Sample(at=now, done=self.done))
        while self._samples[0].at < now - _RATE_WINDOW_S:
            self._samples.popleft()

    @property
    def age_s(self) -> float:
        return self._clock() - self.started_at

    @property
    def slow_peers(self) -> tuple[NodeName, ...]:
        """The peers that have kept this transfer waiting far longer than most peers have, sorted by name."""
        waits = list(self.waited_s.values())
        if not waits:
            return ()

        far_above_median_s = _SLOW_FACTOR * statistics.median_low(waits)
        near_longest_s = max(waits) / _SLOW_FACTOR
        threshold_s = max(_MIN_WAIT_S, far_above_median_s, near_longest_s)
        slow_peers = [peer for peer, waited_s in self.waited_s.items() if waited_s >= threshold_s]
        return tuple(sorted(slow_peers))

    @property
    def bytes_per_s(self) -> float:
        """The mean rate of the last ten seconds."""
        oldest = self._samples[0]
        elapsed_s = max(self._clock() - oldest.at, _SAMPLE_INTERVAL_S)
        return (self.done - oldest.done) / elapsed_s


class TransferMeter:
    """The transfers of one node. Small messages do not count.

    Attributes:
        received, sent: the bytes since startup, per peer.
        received_at: when bytes last arrived from each peer.
        moved_at: when bytes last moved in either direction.
        last_message_duration_s: the time that the latest large message took to send or to receive.
        grace_s: the current ``CongestionGrace``, by a multiple of which the timeouts for silence are extended.
            Connections that share a saturated link starve each other for many seconds, and reconnecting does not help,
            because the handshake needs the same link.
    """

    def __init__(self, clock: Clock) -> None:
        self.received: Counter[NodeName] = Counter()
        self.sent: Counter[NodeName] = Counter()
        self.received_at: dict[NodeName, Monotonic] = {}
        self.moved_at = Monotonic(-math.inf)
        self.last_message_duration_s = 0.0
        self.grace_s = 0.0
        self.transfers: list[Transfer] = []
        self._clock = clock

    def on_received(self, peer: NodeName, count: int) -> None:
        self.received[peer] += count
        now = self._clock()
        self.received_at[peer] = now
        self.moved_at = now

    def on_sent(self, peer: NodeName, count: int) -> None:
        self.sent[peer] += count
        self.moved_at = self._clock()

    @contextlib.contextmanager
    def track(self, total: int, *, is_anonymous: bool = False) -> Iterator[Transfer]:
        """List an incoming transfer in ``transfers`` for the duration of the context."""
        transfer = Transfer(total, self._clock, is_anonymous=is_anonymous)
        self.transfers.append(transfer)
        try:
            yield transfer
        finally:
            self.transfers.remove(transfer)
