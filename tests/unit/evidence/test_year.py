"""A study's evidence covers all its versions, in memory that does not grow with their number."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError, StateError
from appliance.sdk.client import NodeApi
from appliance.system.files import write_atomically
from tests.unit.evidence.year import YEAR, measure
from tests.unit.node.api.fake import FakeNode, served


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_year_needs_no_more_memory_than_a_tenth_of_it(tmp_path_factory: pytest.TempPathFactory) -> None:
    tenth, year = (measure(tmp_path_factory.mktemp("year"), versions) for versions in (YEAR // 10, YEAR))
    assert all(year[stage]["peak_mb"] < tenth[stage]["peak_mb"] + 20 for stage in year), (tenth, year)
    assert year["export"]["loop_delay_s"] < 1
    assert year["trim"]["trimmed_mb"] == 0


@pytest.mark.parametrize("chunks", [0, 2])
async def test_failed_export_is_an_error_and_leaves_no_file(tmp_path: Path, chunks: int) -> None:
    def fail(_: str, **__: bool) -> Iterator[bytes]:
        yield from [b"{"] * chunks
        raise StateError("damaged")

    node, out = FakeNode(), tmp_path / "out"
    node.evidence_chunks = fail
    out.mkdir()
    async with served(node, tmp_path):
        with pytest.raises(OperatorError, match="did not send all" if chunks else "damaged"):
            await asyncio.to_thread(write_atomically, out / "evidence.json", NodeApi(tmp_path).evidence_chunks("long"))
    assert not list(out.iterdir())
