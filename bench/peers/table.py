"""Formats the comparison as a Markdown table or as JSON. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field

from bench.peers.figures import TARGET_ACCURACIES, Summary, summarize
from bench.peers.measure import Recovery, RunResult

_MISSING = "–"


@dataclass(slots=True)
class FrameworkResults:
    """The results of one framework.

    Attributes:
        title: its name in the table.
        runs: the successful runs.
        recoveries: the outcome of each aggregator kill.
        failures: the errors of the failed runs.
    """

    title: str
    runs: list[RunResult] = field(default_factory=list)
    recoveries: list[Recovery] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


def as_json(entries: Mapping[str, FrameworkResults]) -> dict[str, object]:
    """Return all results by framework, ready for JSON encoding."""
    return {
        key: asdict(entry) | {"figures": asdict(summarize(entry.runs)) if entry.runs else None}
        for key, entry in entries.items()
    }


def format_table(entries: Mapping[str, FrameworkResults], baseline: str) -> str:
    """Return a Markdown table with one row per framework.

    Args:
        entries: the results by framework key, in row order.
        baseline: the key of the framework that round times are compared with; it may be absent from ``entries``.
    """
    summaries = {key: summarize(entry.runs) for key, entry in entries.items() if entry.runs}
    target_headers = [f"s to {target:.2%}".replace(".00%", "%").replace("%", " %") for target in TARGET_ACCURACIES]
    headers = ["", "s/round", "vs. baseline", *target_headers, "peak PSS, MB", "peak RSS, MB", "MB/round", "startup, s"]
    lines = [_row([*headers, "aggregator killed"]), "|---" * (len(headers) + 1) + "|"]
    for key, entry in entries.items():
        if key in summaries:
            cells = _cells(summaries[key], summaries.get(baseline))
        else:
            cells = ["failed" if entry.failures else _MISSING] + [_MISSING] * (len(headers) - 2)
        lines.append(_row([entry.title, *cells, "; ".join(map(describe_recovery, entry.recoveries)) or _MISSING]))
    return "\n".join(lines)


def _cells(summary: Summary, baseline: Summary | None) -> list[str]:
    return [
        f"{summary.round_s:.2f}",
        _MISSING if baseline is None else f"{summary.round_s / baseline.round_s:.2f}",
        *(_MISSING if seconds is None else f"{seconds:.1f}" for seconds in summary.goals_s),
        f"{summary.pss_mb:,.0f}",
        f"{summary.rss_mb:,.0f}",
        f"{summary.mb_a_round:.1f}" if summary.mb_a_round > 0 else _MISSING,
        f"{summary.started_s:.0f}",
    ]


def describe_recovery(outcome: Recovery) -> str:
    """Describe the outcome of an aggregator kill."""
    if outcome.next_model_s is not None:
        return f"next model {outcome.next_model_s:.1f} s after {outcome.killed} was killed"
    text = f"no model within {outcome.waited_s:.0f} s after {outcome.killed} was killed ({outcome.left})"
    if not outcome.revived:
        return text
    after = "begins again with round 1" if outcome.then == 1 else f"goes on with round {outcome.then}"
    return f"{text}; {outcome.revived}: " + ("no model either" if outcome.then is None else after)


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cells) + " |"
