"""Fixtures for the mesh tests."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.cluster.mesh.loopback_cluster import LoopbackCluster
from tests.unit.cluster.mesh.raw_connections import RawConnection


@pytest.fixture
def cluster(tmp_path: Path) -> LoopbackCluster:
    return LoopbackCluster(tmp_path)


@pytest.fixture
async def connections() -> AsyncIterator[list[RawConnection]]:
    """A list of connections that are closed when the test ends."""
    opened: list[RawConnection] = []
    yield opened
    for connection in opened:
        connection.close()
    await asyncio.gather(*(connection.writer.wait_closed() for connection in opened), return_exceptions=True)
