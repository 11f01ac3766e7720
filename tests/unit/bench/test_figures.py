"""The pure parts of the benchmarks: statistics, fits and tables."""

import pytest

from bench import scaling
from bench.peers.figures import round_durations, summarize, time_to_accuracy
from bench.peers.measure import Recovery
from bench.peers.table import FrameworkResults, describe_recovery, format_table
from bench.power_law import fit_exponent
from tests.unit.bench.figures_helpers import models, run


def test_round_duration_is_time_between_models() -> None:
    assert round_durations(models(10.0, 13.0, 14.5)) == [3.0, 1.5]


def test_time_to_accuracy_counts_from_initial_model() -> None:
    run_ = models(100.0, 102.0, 105.0, 109.0, accuracies=(0.1, 0.95, 0.9604, 0.96))
    assert time_to_accuracy(run_, 0.9604) == 5.0
    assert time_to_accuracy(run_, 0.97) is None
    assert time_to_accuracy(models(0.0, 1.0), 0.5) is None, "an unevaluated model reaches no target"


def test_summary_skips_warm_up_round_and_takes_median_of_rest() -> None:
    summary = summarize([run(0.0, 50.0, 52.0, 55.0), run(0.0, 60.0, 61.0, 68.0)])
    assert (summary.round_s, summary.fastest_s, summary.rounds) == (2.5, 1.0, 4)


def test_summary_takes_medians_and_omits_target_that_a_run_misses() -> None:
    fast = run(0.0, 1.0, 2.0, accuracies=(0.1, 0.961, 0.98), pss=100.0, sent=2e6)
    slow = run(0.0, 1.0, 4.0, accuracies=(0.1, 0.9, 0.965), pss=300.0, sent=4e6)
    summary = summarize([fast, slow])
    assert summary.goals_s == (2.5, None)
    assert (summary.pss_mb, summary.rss_mb, summary.mb_a_round) == (200.0, 400.0, 3.0)
    assert summary.accuracy == pytest.approx(0.9725)


def test_table_shows_ratio_to_baseline_and_failures() -> None:
    entries = {
        "floor": FrameworkResults("bare", [run(0.0, 9.0, 11.0, accuracies=(0.1, 0.2, 0.97), sent=0.0)]),
        "a": FrameworkResults("A", [run(0.0, 9.0, 14.0)], [Recovery("the leader", 1.25, 1.3, "")]),
        "b": FrameworkResults("B", failures=["run 1 of 1: no"]),
    }
    head, _, floor, first, second = format_table(entries, "floor").splitlines()
    assert head.count("|") == floor.count("|") == first.count("|") == second.count("|")
    assert "s to 96.04 % | s to 97 %" in head
    assert floor == "| bare | 2.00 | 1.00 | 11.0 | 11.0 | 100 | 200 | – | 5 | – |"
    assert first.startswith("| A | 5.00 | 2.50 | – | – | 100 | 200 | 2.0 |")
    assert first.endswith("| next model 1.2 s after the leader was killed |")
    assert second.startswith("| B | failed | – |")


def test_table_omits_ratio_without_baseline() -> None:
    assert "| A | 5.00 | – |" in format_table({"a": FrameworkResults("A", [run(0.0, 9.0, 14.0)])}, "floor")


@pytest.mark.parametrize(
    ("then", "revived", "end"),
    [
        (None, "", "(5 of 5 clients run)"),
        (None, "the server started again", "the server started again: no model either"),
        (1, "the server started again", "the server started again: begins again with round 1"),
        (5, "the server started again", "the server started again: goes on with round 5"),
    ],
)
def test_failed_recovery_describes_outcome_after_restart(then: int | None, revived: str, end: str) -> None:
    description = describe_recovery(Recovery("the server", None, 60.2, "5 of 5 clients run", revived, then))
    assert description.startswith("no model within 60 s after the server was killed")
    assert description.endswith(end)


def test_fit_exponent_recovers_power_law() -> None:
    sizes = [5.0, 10.0, 20.0, 40.0]
    assert fit_exponent(sizes, [3.0 * size**1.5 for size in sizes]) == pytest.approx(1.5)
    assert fit_exponent(sizes, [7.0] * 4) == pytest.approx(0.0)
    with pytest.raises(ValueError, match="one size"):
        fit_exponent([5.0, 5.0], [1.0, 2.0])


def test_scaling_table_has_growth_row_for_exchanges_with_two_sizes() -> None:
    costs = [
        scaling.RoundCost(5, "direct", 1.0, 0.5, 4.0, 300.0, 1, 2.0),
        scaling.RoundCost(10, "direct", 2.0, 0.5, 16.0, 300.0, 1, 2.0),
        scaling.RoundCost(5, "broadcast", 1.0, 0.5, 8.0, 300.0, 1, 2.0),
    ]
    rows = scaling.format_table(costs).splitlines()[2:]
    assert rows[2] == "| growth | direct | nodes^1.00 | nodes^0.00 | nodes^2.00 | | | |"
    assert len(rows) == 4
    assert rows[3].startswith("| 5 | broadcast |")
