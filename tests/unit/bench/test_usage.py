"""The measurement of processes, the disk's reserve, and the ratios to NVFlare."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import round_cost, usage
from bench.peers import exchange
from bench.results.parts import BENCHMARKS

MEBIBYTE = 2**20


def test_disk_bytes_counts_unlinked_files_and_each_hard_link_once(tmp_path: Path) -> None:
    before = usage.disk_bytes(os.getpid())
    (tmp_path / "model").write_bytes(os.urandom(MEBIBYTE))
    (tmp_path / "link").hardlink_to(tmp_path / "model")
    with tempfile.TemporaryFile(dir=tmp_path, buffering=0) as file:
        file.write(os.urandom(2 * MEBIBYTE))
        assert usage.disk_bytes(os.getpid()) - before == pytest.approx(2 * MEBIBYTE, rel=0.1)
        assert usage.disk_bytes(os.getpid(), tmp_path) - before == pytest.approx(3 * MEBIBYTE, rel=0.1)


def test_cpu_seconds_includes_a_running_child() -> None:
    code = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
    before = usage.cpu_seconds(os.getpid())
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        used = usage.cpu_seconds(os.getpid()) - before
        child.communicate(b"\n")
    assert used >= 0.25


def test_disk_monitor_kills_the_run_before_the_reserve_is_touched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=usage.RESERVE_BYTES + MEBIBYTE))
    with subprocess.Popen(["sleep", "10"]) as node, usage.DiskMonitor(tmp_path, {node.pid: tmp_path}, []) as disk:
        assert node.wait() == -signal.SIGKILL
    assert disk.failure


def test_size_is_refused_if_the_previous_size_predicts_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(case: round_cost.Case, *_: object) -> round_cost.Cost:
        return round_cost.Cost([3, 2], 0, round_s=1.0, total_disk_mb=20 * case.mb)

    monkeypatch.setattr(round_cost, "measure", measure)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=usage.STOP_BYTES + 50e9))
    output = round_cost.measure_sizes([3000, 100, 2000], argparse.Namespace(logs=None, strategy="mean"))
    figures = BENCHMARKS["sizes"].extract(output)
    assert [figures[f"{mb} sites"] for mb in (100, 1000, 2000, 3000)] == [[2], [], [2], []]
    assert figures["3000 elections"] == []


def test_ratios_compare_with_nvflare_and_the_baseline() -> None:
    costs = {
        "current": exchange.Cost(round_s=1, all_cpu_s=12, busiest_cpu_s=4, aggregator_cpu_s=3, peak_mb=100),
        "baseline": exchange.Cost(round_s=1, all_cpu_s=15, busiest_cpu_s=5, aggregator_cpu_s=4, peak_mb=100),
        "nvflare": exchange.Cost(round_s=1, all_cpu_s=10, busiest_cpu_s=8, aggregator_cpu_s=8, peak_mb=900),
    }
    expected = {"all_to_nvflare": 1.2, "busiest_to_nvflare_server": 0.5, "node_to_baseline": 0.75}
    assert exchange.ratios("current", costs) == expected
    assert exchange.ratios("current", {"current": costs["current"]}) == {}


@pytest.mark.parametrize(("flags", "expected"), [("avx2 sha_ni", True), ("aes sha1 sha2", True), ("avx2 aes", False)])
def test_sha_extensions_are_found_on_x86_and_arm(flags: str, expected: bool) -> None:
    assert exchange.has_sha_extensions(f"flags\t: {flags}\n") is expected
