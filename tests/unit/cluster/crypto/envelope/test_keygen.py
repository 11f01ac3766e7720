"""The key generation process serves urgent requests at once, and others after an idle delay."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

import pytest
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import load_der_private_key

from appliance.cluster.crypto.envelope.key_pool import _read_key
from appliance.cluster.crypto.envelope.keygen import IDLE_DELAY_S, LONG, SHORT, SHORT_BITS

_CHILD = "from appliance.cluster.crypto.envelope import keygen; keygen.IDLE_DELAY_S = {delay_s}; keygen.main()"


@contextmanager
def keygen_process(delay_s: float) -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    """Start the process with the given idle delay, and yield its stdin and stdout."""
    command = [sys.executable, "-c", _CHILD.format(delay_s=delay_s), "3072"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            yield process.stdin, process.stdout
        finally:
            process.kill()


@pytest.mark.slow
def test_background_request_is_served_after_idle_delay() -> None:
    with keygen_process(IDLE_DELAY_S) as (requests, keys):
        started_at = time.monotonic()
        requests.write(LONG * 2)
        assert _read_key(keys)
        assert time.monotonic() - started_at >= IDLE_DELAY_S
        assert _read_key(keys)


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_urgent_request_skips_idle_delay_and_flushes_earlier_requests() -> None:
    with keygen_process(3600.0) as (requests, keys):
        requests.write(LONG.upper())
        assert _read_key(keys)
        requests.write(LONG)
        requests.write(SHORT.upper())
        assert all(_read_key(keys) for _ in range(2))


@pytest.mark.slow
def test_each_key_kind_has_expected_size() -> None:
    with keygen_process(0.0) as (requests, keys):
        requests.write(SHORT + LONG)
        for kind, bits in ((SHORT, SHORT_BITS), (LONG, 3072)):
            generated = _read_key(keys)
            assert generated is not None
            assert generated[0] == kind
            key = load_der_private_key(generated[1], None)
            assert isinstance(key, RSAPrivateKey)
            assert key.key_size == bits


def test_process_exits_when_stdin_closes() -> None:
    with keygen_process(3600.0) as (requests, keys):
        requests.write(LONG)
        requests.close()
        assert _read_key(keys) is None
