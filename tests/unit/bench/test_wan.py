"""The benchmarks whose sites train nothing: bounds, summaries, and one short run of each."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench.peers.environments import REPOSITORY
from bench.peers.foreign.synthetic_model import initial_weights
from bench.peers.programs import Programs
from bench.real_cluster import Commit
from bench.synthetic_cluster import Observation, observe_rounds
from bench.wan.cases import SUITE, build_links
from bench.wan.measure import summarize
from tests.unit.bench.links_helpers import needs_namespaces

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "aggregator_s", "all_reduce_s"),
    [("base", 12.8, 2.56), ("ten", 72.0, 7.2), ("uneven", 32.0, 25.6)],
)
def test_bounds(name: str, aggregator_s: float, all_reduce_s: float) -> None:
    case = SUITE[name]
    assert (case.aggregator_bound_s, case.all_reduce_bound_s) == pytest.approx((aggregator_s, all_reduce_s))


def test_rates_apply_to_the_last_nodes() -> None:
    assert [link.mbit for link in build_links(4, [50, 20, 5])] == [50, 50, 20, 5]


@pytest.mark.parametrize(("rates", "outbound_only"), [([1] * 4, []), ([1], [3]), ([1], [0, 1, 2])])
def test_impossible_network_is_rejected(rates: list[float], outbound_only: list[int]) -> None:
    with pytest.raises(ValueError, match="nodes"):
        build_links(3, rates, outbound_only)


def test_model_has_the_requested_size() -> None:
    assert sum(layer.nbytes for layer in initial_weights(0.5)) == 500_000


def test_summary_times_only_measured_rounds_but_checks_sites_in_all() -> None:
    commits = [Commit(0.0, 0), Commit(60.0, 4), Commit(65.0, 5), Commit(70.24, 5)]
    result = summarize(SUITE["base"], Observation(commits, {1: [7] * 5, 3: [32_000_007] * 5}))
    assert result.round_s == 5.12
    assert (result.models_sent, result.all_sites) == ([1.6] * 5, False)


def test_stalled_run_has_no_round_time(tmp_path: Path) -> None:
    commits = [Commit(0.0, 0), Commit(1.0, 5), Commit(2.0, 5)]
    observed = observe_rounds(Programs(tmp_path), lambda: commits, lambda: [0] * 5, warm_up=1, rounds=2, timeout_s=0.2)
    result = summarize(SUITE["base"], observed)
    assert (result.round_s, result.all_sites) == (None, False)
    assert result.failure.startswith("only 2 of 3 rounds")


def run_benchmark(module: str, *options: str) -> Any:
    command = [sys.executable, "-m", module, "--mb=0.2", "--nodes=3", "--rounds=1", "--timeout=90", *options]
    return json.loads(subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.release
@needs_namespaces
def test_wan_measures_real_nodes_and_keeps_their_logs(tmp_path: Path) -> None:
    output = run_benchmark("bench.wan", f"--logs={tmp_path}")
    run = output["custom"]["runs"]["p2pfl-node"]
    assert run["all_sites"]
    assert run["round_s"] > 0
    assert run["to_tcp"] > 0
    assert sum(run["models_sent"]) > 0
    assert "version 1" in (tmp_path / "custom/p2pfl-node/node0.log").read_text()


@pytest.mark.release
@needs_namespaces
def test_round_cost_measures_real_nodes() -> None:
    output = run_benchmark("bench.round_cost", "--keep=2")
    cost = output["current"]
    assert cost["cpu_s"] > 0
    assert cost["peak_mb"] > 10
