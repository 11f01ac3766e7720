"""The probe of a node's directories."""

import asyncio
import contextlib
import threading
from unittest.mock import Mock

import pytest

from appliance.common.fault_registry import FaultRegistry
from appliance.node.hung_disk import DiskMonitor


@pytest.mark.parametrize("directory", ["", "models"])
async def test_fault_names_the_directory_that_hangs(tmp_path, directory):
    is_reached = threading.Event()
    is_released = threading.Event()

    def probe(file):
        if file.parent == tmp_path / directory:
            is_reached.set()
            is_released.wait(10)

    faults = FaultRegistry()
    consensus = Mock()
    with contextlib.closing(DiskMonitor(tmp_path, probe, consensus, faults, 0.0)) as monitor:
        monitor.tick(0.0)
        assert await asyncio.to_thread(is_reached.wait, 5)
        for now in range(1, 20):
            consensus.log_progress = now
            monitor.tick(now)
        is_released.set()

    assert monitor.is_hung
    assert [fault.facts["directory"] for fault in faults.active()] == [tmp_path / directory]
