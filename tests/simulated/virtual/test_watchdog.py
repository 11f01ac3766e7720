"""A node pings the systemd watchdog as long as it is responsive."""
# ruff: noqa: F811 - imported fixtures

from pathlib import Path

from tests.end_to_end.process.systemd import Systemd
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.watchdog_helpers import (
    WATCHDOG_S,
    systemd,  # noqa: F401 - a fixture
)


@on_virtual_time
async def test_hung_training_does_not_stop_watchdog_pings(tmp_path: Path, systemd: Systemd) -> None:
    """The trainer has its own watchdog: systemd must not kill the node because of a task."""
    async with running(tmp_path, nodes=1, training_s=lambda *_: 1e9) as cluster:
        await cluster.until(lambda: cluster.find_logs("training for round 1"))
        end = cluster.loop.time() + 6 * WATCHDOG_S
        # Read the pings as they arrive, because the socket's queue is short.
        await cluster.until(lambda: systemd.poll() and cluster.loop.time() > end, 7 * WATCHDOG_S)
        assert systemd.poll().count("WATCHDOG=1") >= 6
        assert not cluster.faults()
