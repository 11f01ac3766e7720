"""The per-peer send queue and the log throttle."""

import asyncio

from appliance.cluster.mesh.client import OutboundMessage, SendQueue
from appliance.common.ids import Monotonic
from appliance.common.log_throttle import Throttle


async def test_send_queue_overflow_drops_oldest_and_counts_drops() -> None:
    queue = SendQueue(10)
    for message in (b"1111", b"2222", b"3333"):
        queue.put(OutboundMessage({}, (message[:1], message[1:])))
    assert queue.dropped == 1
    assert [(await queue.get()).parts, (await queue.get()).parts] == [(b"2", b"222"), (b"3", b"333")]
    queue.put(OutboundMessage({}, (b"x" * 10,)))
    queue.put(OutboundMessage({}, (b"y" * 11,)))
    assert queue.dropped == 2
    assert (await queue.get()).parts == (b"x" * 10,)


async def test_drained_waits_until_last_message_is_processed() -> None:
    queue = SendQueue(10)
    await queue.drained()
    queue.put(OutboundMessage({}, (b"1",)))
    assert (await queue.get()).parts == (b"1",)
    waiter = asyncio.create_task(queue.drained())
    await asyncio.sleep(0)
    assert not waiter.done(), "the message is dequeued but not yet sent"
    consumer = asyncio.create_task(queue.get())
    async with asyncio.timeout(5):
        await waiter
    queue.put(OutboundMessage({}, (b"2",)))
    assert (await consumer).parts == (b"2",)


def test_throttle_allows_each_key_once_per_interval() -> None:
    throttle = Throttle(60.0)
    assert throttle.allows("a", Monotonic(0.0))
    assert not throttle.allows("a", Monotonic(59.9))
    assert throttle.allows("b", Monotonic(59.9))
    assert throttle.allows("a", Monotonic(60.0))


def test_throttle_evicts_oldest_key() -> None:
    throttle = Throttle(60.0)
    for number in range(1000):
        assert throttle.allows(number, Monotonic(0.0))
    assert throttle.allows(0, Monotonic(1.0))
    assert not throttle.allows(999, Monotonic(1.0))
