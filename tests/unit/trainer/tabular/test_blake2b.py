"""The vectorized BLAKE2b equals hashlib's, and its cost follows the size of its input."""

import hashlib
import random
import tracemalloc
from unittest import mock

import pytest

from appliance.trainer.tabular import blake2b
from appliance.trainer.tabular.blake2b import blake2b_64

MESSAGES = {
    "none": [],
    "each length": [random.Random(size).randbytes(size) for size in range(520)],
    "zeros": [bytes(size) for size in reversed(range(260))],
    "several batches": [b"%d" % number * (number % 50) for number in range(5000)],
}


@pytest.mark.parametrize("case", MESSAGES)
def test_digests_equal_those_of_hashlib(case):
    digests = [hashlib.blake2b(message, digest_size=8).digest() for message in MESSAGES[case]]
    assert blake2b_64(MESSAGES[case]).tolist() == [int.from_bytes(digest, "little") for digest in digests]


def test_long_message_adds_only_its_own_blocks():
    messages = [b"short"] * 1000 + [bytes(128 * 50)]
    with mock.patch.object(blake2b, "_to_words", wraps=blake2b._to_words) as to_words:
        blake2b_64(messages)

    assert sum(len(call.args[0]) for call in to_words.call_args_list) == 1000 + 50


@pytest.mark.slow
def test_many_messages_need_little_more_memory_than_their_digests():
    tracemalloc.start()
    try:
        digests = blake2b_64(b"%d" % number for number in range(100_000))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 4 * digests.nbytes
