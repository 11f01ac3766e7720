"""A cluster on virtual time. This module and its users run with the code of every release from 0.4 on."""

import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

from appliance import __version__
from appliance.node.node import TICK_S
from appliance.protocol.settings import Consensus, Privacy, Rounds
from tests.simulated.virtual import cluster as virtual
from tests.simulated.virtual import threads

IS_0_4 = __version__.startswith("0.4.")
ROUND_TRIP_S = 0.05
_POLL_INTERVAL_S = 0.005


def _ignore(*_: object) -> None:
    pass


@contextlib.asynccontextmanager
async def running(sites: int, folder: Path, last_round: int, **plan: Any) -> AsyncIterator[virtual.Cluster]:
    """Run a cluster with the product's timers, and without the tests' checks. Every round needs all sites."""
    with (
        mock.patch.multiple(virtual, TICK_S=TICK_S, CHECK_INTERVAL_S=_POLL_INTERVAL_S, DurabilityChecker=_ignore),
        mock.patch.object(threads, "JOB_DELAY_S", 1e-5),
        mock.patch.object(virtual.Observer, "watch", _ignore),
        mock.patch.multiple(virtual.Invariants, watch=_ignore, check=_ignore),
        mock.patch.object(virtual.Disks, "patched", contextlib.nullcontext),
        mock.patch.multiple(os, fsync=_ignore, fdatasync=_ignore),
    ):
        async with virtual.running(
            folder,
            nodes=sites,
            start=False,
            consensus=Consensus(),
            rounds=Rounds(last=last_round, interval_s=0.0, quorum=sites),
            privacy=Privacy("sum", site_metrics="shared"),
            **plan,
        ) as cluster:
            cluster.invariants.effects.watch = _ignore
            # A little jitter, because the event loop does not order simultaneous events.
            cluster.network.delay_s = (ROUND_TRIP_S / 2, ROUND_TRIP_S / 2 * 1.001)
            cluster.start()
            await cluster.wait_for_leader()
            yield cluster
