"""A node neither loads a large model, nor lets work on it block its event loop or look like a hang."""

import asyncio
import threading
import tracemalloc
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.federation.runtime.executor import Executor
from appliance.federation.storage.models import ModelStore
from appliance.node.handlers.block_download import ModelDownload
from appliance.node.handlers.model_downloader import ModelDownloader
from appliance.node.handlers.participant_jobs import ParticipantJobs
from appliance.node.monitor import Monitor
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.system.temp_files import IncomingFile

MODEL_BYTES = 20 * 2**20
DIGEST = compute_digest(b"model")


@pytest.mark.parametrize("is_corrupt", [False, True])
def test_failed_training_verifies_the_base_without_loading_it(tmp_path, is_corrupt):
    models = ModelStore(tmp_path)
    base = models.put(bytes(MODEL_BYTES))
    if is_corrupt:
        models.path(base).write_bytes(b"x" * MODEL_BYTES)
    trainer = Mock(**{"run.side_effect": OperatorError("out of memory")})
    stores = {name: Mock() for name in ("evaluations", "encoder", "column_sums", "overlaps", "data_reports", "archive")}
    stores["epsilons"] = Mock()
    jobs = ParticipantJobs(trainer, models, Mock(), bytes, datasets={}, **stores)

    tracemalloc.start()
    try:
        with pytest.raises(OperatorError, match="out of memory"):
            jobs.train(jobs.assign(WorkOrder("train", 1, base, Study("s"))))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < MODEL_BYTES / 2
    assert models.has(base) != is_corrupt


async def test_requests_for_a_model_share_its_verification_even_if_one_gives_up():
    is_verified = threading.Event()
    context = Mock(**{"core.stored": {DIGEST}})
    context.models.open.side_effect = lambda _: is_verified.wait(10) and b"model"
    downloader = ModelDownloader(context, is_expected=bool, max_model_bytes=None)

    first, *others = [asyncio.create_task(downloader.open_model(DIGEST)) for _ in range(3)]
    await asyncio.sleep(0)
    first.cancel()
    is_verified.set()
    assert await asyncio.gather(*others) == [b"model", b"model"]
    assert context.models.open.call_count == 1

    await downloader.open_model(DIGEST)
    assert context.models.open.call_count == 2


async def test_download_counts_as_computing_while_it_is_verified(tmp_path, monkeypatch):
    executor = Executor(Mock(), system_clock)
    seen = {}
    monkeypatch.setattr(IncomingFile, "commit", lambda *_: seen.update(is_computing=executor.has_pool_jobs))
    blobs = MagicMock()
    reader = blobs.reader.return_value.__aenter__.return_value
    reader.open.return_value = 5
    reader.read.return_value = b"model"

    download = ModelDownload(
        DIGEST,
        range(5, 6),
        peers=lambda: ["peer"],
        blobs=blobs,
        models=ModelStore(tmp_path),
        executor=executor,
        on_too_large=Mock(),
        is_background=lambda: False,
    )
    await asyncio.wait_for(download.run(), 30)
    assert seen["is_computing"]


@pytest.mark.parametrize(("model_bytes", "is_responsive"), [(1e6, False), (30e9, True)])
def test_aggregator_job_of_five_minutes_is_a_hang_only_for_a_small_model(model_bytes, is_responsive):
    services = Mock(**{"disk_monitor.is_hung": False, "aggregator_thread.busy_s": 300})
    core = Mock(largest_model_bytes=model_bytes)
    node = SimpleNamespace(_services=services, _core=core, _consensus_hang_detector=Mock())
    assert bool(Monitor.is_responsive(node, 0.0)) == is_responsive
