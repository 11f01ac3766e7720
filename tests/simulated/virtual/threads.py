"""Deterministic fakes of a node's two worker threads and of its key pool."""

import asyncio
import contextvars
import functools
import itertools
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Self, TypeVar

from cryptography.hazmat.primitives.asymmetric.rsa import (
    RSAPrivateKey,
    RSAPrivateNumbers,
    RSAPublicNumbers,
)
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from appliance.cluster.crypto.envelope.keys import REPLY_SECRET_BYTES, PrivateKey, Suite, build_private_key
from tests.simulated.virtual.loop import HUNG_POLL_S, disk_is_hung

T = TypeVar("T")

JOB_DELAY_S = 0.01
KEYS = 1024
_EXPONENT = 65537

_current_job: contextvars.ContextVar["_Job"] = contextvars.ContextVar("job")


class _JobAbortedError(BaseException):
    """Aborts a job whose node is gone. The product's ``except Exception`` clauses do not catch it."""


def virtual_sleep(seconds: float) -> None:
    """Sleep in virtual time. Must be called from a job of a ``VirtualWorker``."""
    _current_job.get().wait(seconds)


class _Job:
    """A job in a real thread. The thread and the event loop never run at the same time, so replays are identical."""

    def __init__(self, work: Callable[[], None], loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._threads_turn, self._loops_turn = threading.Lock(), threading.Lock()
        self._threads_turn.acquire()
        self._loops_turn.acquire()
        self._timer: asyncio.TimerHandle | None = None
        self._wait_s: float | None = None
        self._is_aborted = False
        self.ended: asyncio.Future[None] = loop.create_future()
        context = contextvars.copy_context()
        context.run(_current_job.set, self)
        threading.Thread(target=context.run, args=(self._run, work), daemon=True).start()

    def resume(self) -> None:
        """Run the thread until it sleeps or finishes. Called on the event loop."""
        self._threads_turn.release()
        self._loops_turn.acquire()
        if self._wait_s is not None:
            self._timer = self._loop.call_later(self._wait_s, self.resume)
        elif not self.ended.done():
            self.ended.set_result(None)

    def abort(self) -> None:
        """Abort a sleeping job."""
        if self._timer is not None:
            self._timer.cancel()
        if not self.ended.done():
            self._is_aborted = True
            self.resume()

    def wait(self, seconds: float) -> None:
        """Yield to the event loop for ``seconds`` of virtual time. Called in the thread."""
        self._wait_s = seconds
        self._loops_turn.release()
        self._threads_turn.acquire()
        self._wait_s = None
        if self._is_aborted:
            raise _JobAbortedError

    def _run(self, work: Callable[[], None]) -> None:
        self._threads_turn.acquire()
        try:
            work()
        except _JobAbortedError:
            pass
        finally:
            self._loops_turn.release()


class VirtualWorker:
    """Fake of ``WorkerThread``: runs jobs in order, each after a short random delay.

    A long job calls ``virtual_sleep``, during which the node can stop it.
    """

    is_alive = True
    busy_s = 0.0

    def __init__(self, name: str, *, random: Random) -> None:
        self._loop = asyncio.get_running_loop()
        self._random = random
        self._may_wait = name != "aggregator"
        self._jobs: list[Callable[[], None]] = []
        self._job: _Job | None = None
        self._closed = False

    @property
    def backlog(self) -> int:
        return len(self._jobs)

    def submit(
        self, job: Callable[[], T], on_done: Callable[[T], object], on_error: Callable[[Exception], None]
    ) -> None:
        def do() -> None:
            try:
                result = job()
            except Exception as error:
                self.call_on_loop(on_error, error)
            else:
                self.call_on_loop(on_done, result)

        if not self._closed:
            self._jobs.append(do)
            if len(self._jobs) == 1:
                self._begin_next()

    def call_on_loop(self, callback: Callable[[T], object], value: T) -> None:
        self._loop.call_soon(self._deliver, callback, value)

    async def close(self, timeout_s: float) -> bool:
        self._closed = True
        job = self._job
        if job is not None:
            try:
                await asyncio.wait([job.ended], timeout=timeout_s)
            finally:
                job.abort()
        return True

    def _deliver(self, callback: Callable[[T], object], value: T) -> None:
        if not self._closed:
            callback(value)

    def _begin_next(self) -> None:
        self._loop.call_later(self._random.uniform(0.5, 1.5) * JOB_DELAY_S, self._do)

    def _do(self) -> None:
        if self._closed:
            return
        if disk_is_hung.get()():
            self._loop.call_later(HUNG_POLL_S, self._do)
        elif self._may_wait:
            self._job = _Job(self._jobs[0], self._loop)
            self._job.ended.add_done_callback(self._done)
            self._job.resume()
        else:
            self._jobs[0]()
            self._done()

    def _done(self, _: object = None) -> None:
        self._job = None
        del self._jobs[0]
        if self._jobs and not self._closed:
            self._begin_next()


@functools.cache
def _primes() -> list[int]:
    """Load pregenerated test primes, because generating them takes longer than most tests."""
    begin = b"-----BEGIN"
    blocks = Path(__file__).with_name("keys.pem").read_bytes().split(begin)[1:]
    keys = [load_pem_private_key(begin + pem, None, unsafe_skip_rsa_key_validation=True) for pem in blocks]
    return [prime for key in keys if isinstance(key, RSAPrivateKey) for prime in _primes_of(key)]


def _primes_of(key: RSAPrivateKey) -> tuple[int, int]:
    numbers = key.private_numbers()
    return numbers.p, numbers.q


@functools.cache
def _key(number: int) -> RSAPrivateKey:
    """Return one of about a thousand keys, each built from a pair of the primes."""
    pairs = list(itertools.combinations(_primes(), 2))
    p, q = pairs[number * 101 % len(pairs)]
    d = pow(_EXPONENT, -1, (p - 1) * (q - 1))
    public = RSAPublicNumbers(_EXPONENT, p * q)
    numbers = RSAPrivateNumbers(p, q, d, d % (p - 1), d % (q - 1), pow(q, -1, p), public)
    return numbers.private_key(unsafe_skip_rsa_key_validation=True)


class FixedKeyPool:
    """A pool of deterministic keys. All nodes share the counter ``taken``, so that they get different keys."""

    available = 8
    fault = ""

    def __init__(self, size: int, bits: int, suite: Suite, *, taken: Iterator[int]) -> None:
        self._suite = suite
        self._taken = taken

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def acquire_long_key(self) -> PrivateKey:
        return build_private_key(self.acquire_token_key(), self._suite)

    def acquire_reply_key(self) -> PrivateKey:
        return build_private_key(self.acquire_token_key(), self._suite, bytes(REPLY_SECRET_BYTES))

    def acquire_token_key(self) -> RSAPrivateKey:
        return _key(next(self._taken) % KEYS)
