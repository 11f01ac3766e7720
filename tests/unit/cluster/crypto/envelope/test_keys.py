"""Key ids, validation of peers' public keys, and the RSA key pool."""

import contextlib
import errno
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.crypto.envelope import key_pool
from appliance.cluster.crypto.envelope.key_pool import RsaKeyPool
from appliance.cluster.crypto.envelope.keygen import LONG, SHORT, SHORT_BITS
from appliance.cluster.crypto.envelope.keys import (
    REPLY_SECRET_BYTES,
    Suite,
    build_private_key,
    load_recipient,
    load_rsa_public_key,
    public_der,
    public_key_id,
    round_key_id,
)
from appliance.common.errors import ApplianceError, RemoteError

pytestmark = pytest.mark.slow

BITS = 2048


def _wait_for(condition: Callable[[], bool], timeout_s: float = 60.0) -> None:
    end = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end, "timed out waiting for the condition"
        os.sched_yield()


def test_public_key_round_trips_through_der() -> None:
    key = rsa.generate_private_key(public_exponent=65537, key_size=BITS)
    der = public_der(key)
    assert public_der(load_rsa_public_key(der)) == der == public_der(key.public_key())
    assert len(public_key_id(der)) == len(round_key_id(bytes(32))) == 32


def test_invalid_public_keys_are_rejected() -> None:
    good = public_der(rsa.generate_private_key(public_exponent=65537, key_size=BITS))
    elliptic = ec.generate_private_key(ec.SECP256R1()).public_key()
    odd = rsa.generate_private_key(public_exponent=3, key_size=BITS)
    small = rsa.generate_private_key(public_exponent=65537, key_size=1024)  # noqa: S505 - must be rejected
    numbers = RSA.public_key().public_numbers()
    modulus = numbers.n.to_bytes(BITS // 8, "big")
    even = public_der(RSA).replace(modulus, modulus[:-1] + bytes([modulus[-1] - 1]))
    for der, reason in [
        (even, "modulus is even"),
        (b"", "not valid DER"),
        (good[:-1], "not valid DER"),
        (elliptic.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo), "not RSA"),
        (public_der(odd), "exponent"),
        (public_der(small), "not RSA of 2048"),
    ]:
        with pytest.raises(RemoteError, match=reason):
            load_rsa_public_key(der)


def test_pool_refills_and_never_returns_key_twice() -> None:
    with RsaKeyPool(3, BITS) as pool:
        _wait_for(lambda: pool.available == 3)
        acquired = [pool.acquire_reply_key() for _ in range(6)]
        assert len({key.recipient.id for key in acquired}) == 6
        assert len({key.secret for key in acquired}) == 6
        assert all(len(key.secret) == REPLY_SECRET_BYTES for key in acquired)
        _wait_for(lambda: pool.available == 3)
    assert pool.available == 0


class _NeverRefilled(RsaKeyPool):
    """Records all key requests, but executes only the first two (one of each kind)."""

    def __init__(self, size: int) -> None:
        super().__init__(size, BITS)
        self.requests: list[bytes] = []

    def _request_keys(self, kinds: bytes) -> None:
        if len(self.requests) < 2:
            super()._request_keys(kinds)
        self.requests.append(kinds)


def test_pool_sends_urgent_requests_only_when_low() -> None:
    with _NeverRefilled(5) as pool:
        _wait_for(lambda: pool.available == 5 and len(pool._keys[LONG]) == 2)
        for _ in range(4):
            pool.acquire_reply_key()
        pool.acquire_token_key()
        for _ in range(2):
            pool.acquire_long_key()
    first = [LONG.upper() * 2, SHORT.upper() * 5]
    assert pool.requests == [*first, SHORT, SHORT, *[SHORT.upper()] * 3, LONG, LONG]


def test_only_long_keys_use_configured_key_size() -> None:
    with RsaKeyPool(1, 3072) as pool:
        sizes = [
            pool.acquire_long_key().rsa.key_size,
            pool.acquire_reply_key().rsa.key_size,
            pool.acquire_token_key().key_size,
        ]
        assert pool.acquire_long_key().secret == b""
    assert sizes == [3072, SHORT_BITS, SHORT_BITS]


def test_pool_closes_promptly_during_key_generation() -> None:
    with RsaKeyPool(50, 4096) as pool:
        _wait_for(lambda: pool._child is not None)
        start = time.monotonic()
    assert time.monotonic() - start < 2.0
    assert not pool._thread.is_alive()


def test_pool_keeps_serving_keys_after_child_is_killed(caplog: pytest.LogCaptureFixture) -> None:
    with RsaKeyPool(1, BITS) as pool:
        _wait_for(lambda: pool.available == 1)
        child = pool._child
        assert child is not None
        os.kill(child.pid, signal.SIGKILL)
        _wait_for(lambda: pool._child is None)
        assert all(pool.acquire_reply_key().rsa.key_size == SHORT_BITS for _ in range(2))
        assert all(pool.acquire_long_key().rsa.key_size == BITS for _ in range(3))
    assert re.search(r"key generation .*exited", caplog.text)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_child_outlasts_a_signal_that_stops_the_node(number):
    with RsaKeyPool(1, BITS) as pool:
        _wait_for(lambda: pool.available == 1)
        child = pool._child
        os.kill(child.pid, number)
        pool.acquire_long_key()
        pool.acquire_long_key()
        assert child.poll() is None


def test_pool_reports_fault_until_child_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    start = key_pool._start_child

    def fail_to_start(_: int) -> subprocess.Popen[bytes]:
        raise OSError(errno.EAGAIN, "Resource temporarily unavailable")

    monkeypatch.setattr(key_pool, "_RESTART_DELAY_S", 0.05)
    monkeypatch.setattr(key_pool, "_start_child", fail_to_start)
    with RsaKeyPool(1, BITS) as pool:
        _wait_for(lambda: "not running (Resource temporarily unavailable)" in pool.fault)
        monkeypatch.setattr(key_pool, "_start_child", start)
        assert pool.acquire_reply_key().rsa.key_size == SHORT_BITS
        assert pool.fault == ""


def test_pool_key_is_consistent_rsa_key() -> None:
    with RsaKeyPool(1, BITS) as pool:
        _wait_for(lambda: pool.available == 1)
        numbers = pool.acquire_long_key().rsa.private_numbers()
    assert numbers.p * numbers.q == numbers.public_numbers.n


RSA = rsa.generate_private_key(public_exponent=65537, key_size=BITS)


def test_hybrid_public_key_round_trips() -> None:
    key = build_private_key(RSA, "rsa+mlkem768")
    encoding = key.recipient.encoding
    assert len(encoding) == len(public_der(RSA)) + 1184
    assert load_recipient(encoding, "rsa+mlkem768").id == key.recipient.id == public_key_id(encoding)
    assert key.recipient.id != build_private_key(RSA, "rsa").recipient.id


def test_key_of_other_cipher_suite_is_rejected() -> None:
    """Otherwise a leader could downgrade all members to RSA-only encryption."""
    plain, hybrid = (build_private_key(RSA, suite).recipient.encoding for suite in ("rsa", "rsa+mlkem768"))
    with pytest.raises(RemoteError, match=r"suite rsa\+mlkem768$"):
        load_recipient(plain, "rsa+mlkem768")
    with pytest.raises(RemoteError, match=r"suite rsa$"):
        load_recipient(hybrid, "rsa")
    for cut in (hybrid[:-1], hybrid + b"x"):
        with pytest.raises(RemoteError, match=r"ML-KEM .*not valid"):
            load_recipient(cut, "rsa+mlkem768")


@given(st.binary(max_size=2048), st.sampled_from(["rsa", "rsa+mlkem768"]))
def test_loading_random_bytes_as_key_raises_only_remote_error(content: bytes, suite: Suite) -> None:
    for encoding in (content, public_der(RSA) + content, public_der(RSA)[:40] + content):
        with contextlib.suppress(RemoteError):
            load_recipient(encoding, suite)


def test_acquire_from_empty_pool_waits_for_child() -> None:
    with RsaKeyPool(1, BITS) as pool:
        acquired = [pool.acquire_long_key() for _ in range(4)]
        assert len({key.recipient.id for key in acquired}) == 4


def test_closing_pool_wakes_waiting_threads() -> None:
    with RsaKeyPool(1, 4096) as pool:
        waiting = threading.Thread(target=lambda: errors.append(_acquire_error(pool)))
        errors: list[ApplianceError] = []
        for _ in range(2):
            pool.acquire_long_key()
        waiting.start()
    waiting.join(5.0)
    assert not waiting.is_alive()


def _acquire_error(pool: RsaKeyPool) -> ApplianceError:
    try:
        pool.acquire_long_key()
    except ApplianceError as error:
        return error
    return ApplianceError("a key was available")
