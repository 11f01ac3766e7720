"""The shards of a vector, added separately, give the sum of the whole vector."""

import numpy as np
import pytest

from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, add_words
from appliance.federation.secagg.sharded_sum import _parts
from appliance.federation.secagg.shards import VectorShape

HEADER = WideRing([2, 1, 16, 16, 8, 2, 16])


@pytest.mark.parametrize("owners", [1, 2, 3, 5, 40])
@pytest.mark.parametrize(("body_words", "divides_header"), [(0, True), (0, False), (100, False)])
def test_shards_add_up_to_the_whole_sum(owners, body_words, divides_header):
    words = HEADER.size + body_words
    shape = VectorShape(size=WORD_BYTES * words, header=HEADER, divides_header=divides_header)
    vectors = np.random.default_rng(0).integers(2**32, size=(5, words), dtype=np.uint32)

    sums = []
    for shard in shape.shards(tuple(map(str, range(owners)))).values():
        for part, ring in _parts(shape, shard, sources=4):
            pieces = list(vectors[:, part.start // WORD_BYTES : part.stop // WORD_BYTES])
            sums.append(add_words(pieces) if ring is None else ring.add(pieces))

    expected = [HEADER.add(vectors[:, : HEADER.size]), add_words(list(vectors[:, HEADER.size :]))]
    assert np.array_equal(np.concatenate(sums), np.concatenate(expected))


def test_first_owner_has_an_undivided_header_as_in_release_0_4():
    size = WORD_BYTES * HEADER.size
    assert VectorShape(size=size, header=HEADER).shards(("a", "b")) == {"a": range(size), "b": range(size, size)}
