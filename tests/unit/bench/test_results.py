"""Benchmark results: extraction, storage, and agreement of the documentation with the measurements."""

import dataclasses
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from appliance.demo.experiment import failover, learning_rate, report, table_one
from appliance.demo.experiment.result import Result
from bench import scaling
from bench.peers.measure import Recovery
from bench.peers.table import FrameworkResults, as_json
from bench.results import pages, store
from bench.results.__main__ import build_command, read_output
from bench.results.blocks import BLOCKS, LINKS
from bench.results.parts import BENCHMARKS
from bench.results.store import Measurement, Values
from bench.wan import cases, measure
from tests.unit.bench.figures_helpers import run
from tests.unit.demo.experiment.sweeps_helpers import KILLS, _trial
from tests.unit.demo.experiment.table_one_helpers import GOOD


@pytest.mark.parametrize("page", pages.find_pages(), ids=lambda page: page.name)
def test_docs_match_stored_measurements(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert text == pages.render(text, store.load()), "run: python -m bench.results --write"


def test_every_benchmark_is_measured_and_every_block_is_in_docs() -> None:
    assert store.load().keys() == BENCHMARKS.keys()
    placeholders = {
        match[2]
        for page in pages.find_pages()
        for match in pages.PLACEHOLDER.finditer(page.read_text(encoding="utf-8"))
    }
    assert placeholders == {"machine", *BLOCKS}


def test_render_shows_median_and_range_and_drops_rows_without_values() -> None:
    measured = {
        "a": Measurement("measure a", "a laptop", {"x": [3.0, 1.0, 2.0], "y": []}),
        "b": Measurement("measure b", "a laptop", {}),
        "c": Measurement("measure c", "a server", {"z": [4.0]}),
    }
    blocks = {"a": "| x | {a[x]:.1f} |\n| y | {a[y]:.1f} |", "c": "{c[z]:.0f}"}
    text = "".join(f"<!-- measured: {name} -->\nold\n<!-- end -->\n" for name in ("machine", "a", "c"))
    machine, a, c = pages.render(text, measured, blocks).split("<!-- end -->\n")[:3]
    assert machine == "<!-- measured: machine -->\na laptop\n"
    assert a == "<!-- measured: a -->\n| x | 2.0 (1.0 to 3.0) |\n\n`measure a`\n"
    assert c == "<!-- measured: c -->\n4\n\n`measure c`, on a server\n"


def test_measurements_round_trip_through_store(tmp_path: Path) -> None:
    measured = {"a": Measurement("measure a", "a laptop", {"x": [3.0, 1.0], "y": []})}
    store.save(measured, tmp_path / "results.json")
    assert store.load(tmp_path / "results.json") == measured
    assert '"x": [3.0, 1.0]' in (tmp_path / "results.json").read_text()


def test_output_is_read_from_file_directory_or_stdout(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("1")
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "table1.json").write_text("2")
    assert [read_output(tmp_path / name, b"3") for name in ("file", "folder", "nothing")] == [1, 2, 3]


def test_build_command_substitutes_data_and_output_paths() -> None:
    args = build_command(BENCHMARKS["table1"].command, Path("/data"), Path("/out"))
    assert args[-6:] == ["--data", "mnist:/data", "--seeds", "3", "--out", "/out"]


def _as_json(result: Result) -> Any:
    return json.loads(report.to_json(result, {}, datetime.now(UTC)))


def test_table1_extraction_has_one_value_per_seed() -> None:
    values = BENCHMARKS["table1"].extract(_as_json(table_one.build_result(GOOD, table_one.MNIST, is_mnist=True)))
    assert values["aggregated"] == pytest.approx([96.4, 96.2])
    assert values["participants"] == pytest.approx([94.4, 94.4])
    assert values["participants loss"] == pytest.approx([0.2, 0.2])
    assert values["aggregated loss"] == pytest.approx([0.036, 0.038])


def test_learning_rate_extraction_has_the_last_model_and_no_value_after_divergence() -> None:
    trials = [_trial(1e-3, 0.9, 0.95), _trial(1e-1, 0.2, diverged=True)]
    values = BENCHMARKS["learning_rate"].extract(_as_json(learning_rate.build_result(trials, 2, 1, is_mnist=True)))
    assert (values["0.001 accuracy"], values["0.001 loss"]) == (pytest.approx([95]), pytest.approx([0.05]))
    assert values["0.1 accuracy"] == []


def test_failover_extraction_has_median_and_worst_case() -> None:
    values = BENCHMARKS["failover"].extract(_as_json(failover.build_result(KILLS, [], data="mnist", seed=0)))
    assert values["leader_s"] == pytest.approx([0.95])
    assert values["worst model_s"] == [3.25]


def test_scaling_results_are_keyed_by_cluster_size() -> None:
    cost = scaling.RoundCost(5, "direct", 1.0, 0.5, 4.0, 300.0, 1, 2.0)
    assert BENCHMARKS["scaling"].extract([dataclasses.asdict(cost)]) == {
        "5 round_s": [1.0],
        "5 cpu_s": [0.5],
        "5 mb": [4.0],
    }


def test_framework_without_recovery_has_no_recovery_time() -> None:
    runs = [run(0.0, 1.0, 3.0)]
    entries = {
        "ours": FrameworkResults("Ours", runs, [Recovery("the leader", 1.5, 1.6, "")]),
        "other": FrameworkResults("Other", runs, [Recovery("the server", None, 60.0, "")]),
        "broken": FrameworkResults("Broken", failures=["run 1 of 1: no"]),
    }
    values = BENCHMARKS["peers"].extract(json.loads(json.dumps(as_json(entries))))
    assert (values["ours next_model_s"], values["other next_model_s"]) == ([1.5], [])
    assert (values["ours round_s"], values["broken round_s"]) == ([2.0], [])


def test_link_tables_show_every_case_and_a_dash_for_a_stalled_run() -> None:
    complete = measure.Result([5, 4], False, "", 0, 4.0, 1.5, [1.6, 1.8])
    stalled = measure.Result([], False, "only 0 of 3 rounds", 2)
    output = {
        name: {
            **dict.fromkeys(("aggregator_bound_s", "all_reduce_bound_s", "tcp_mbit", "tcp_round_s"), 9.0),
            "runs": {
                framework: dataclasses.asdict(stalled if name == "ten" else complete)
                for framework in (
                    *map(measure.our_name, case.compressions),
                    *(f"flower-{each}" for each in case.flower),
                )
            },
        }
        for name, case in cases.SUITE.items()
    }
    measured = {"links": Measurement("", "", BENCHMARKS["links"].extract(output))}
    table = BLOCKS["links"].format_map(measured)
    assert table.count("| 4.0 | 9.0 | 9.0 | 4 | 0 |") == len(LINKS) - 1
    assert "20 Mbit/s | – | 9.0 | 9.0 | – | 2 |" in table
    assert BLOCKS["link_peers"].format_map(measured).count("| 4.0 | 1.8 |") == 7
    assert BLOCKS["long_link"].format_map({"long_link": measured["links"]}).count("| 4.0 |") == 3


def test_single_value_is_formatted_without_range() -> None:
    assert f"{Values([0.5]):.2f} {Values([0.4, 0.5]):.2f} {Values():.2f}" == "0.50 0.45 (0.40 to 0.50) –"
