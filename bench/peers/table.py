"""Formats the comparison as a Markdown table or as JSON. No I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field

from bench.peers.figures import GOALS, Figures, figures
from bench.peers.measure import Recovery, Samples

_NONE = "–"


@dataclass(slots=True)
class Entry:
    """The results of one framework.

    Attributes:
        title: its name in the table.
        runs: the successful runs.
        recoveries: the outcome of each aggregator kill.
        failures: the errors of the failed runs.
    """

    title: str
    runs: list[Samples] = field(default_factory=list)
    recoveries: list[Recovery] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


def as_json(entries: Mapping[str, Entry]) -> dict[str, object]:
    """Return all results by framework, ready for JSON encoding."""
    return {
        key: asdict(entry) | {"figures": asdict(figures(entry.runs)) if entry.runs else None}
        for key, entry in entries.items()
    }


def table(entries: Mapping[str, Entry], floor: str) -> str:
    """Return a Markdown table with one row per framework.

    Args:
        entries: the results by framework key, in row order.
        baseline: the key of the framework that round times are compared with; it may be absent from ``entries``.
    """
    known = {key: figures(entry.runs) for key, entry in entries.items() if entry.runs}
    goals = [f"s to {goal:.2%}".replace(".00%", "%").replace("%", " %") for goal in GOALS]
    heads = ["", "s/round", "vs. baseline", *goals, "peak PSS, MB", "peak RSS, MB", "MB/round", "startup, s"]
    lines = [_row([*heads, "aggregator killed"]), "|---" * (len(heads) + 1) + "|"]
    for key, entry in entries.items():
        if key in known:
            cells = _cells(known[key], known.get(floor))
        else:
            cells = ["failed" if entry.failures else _NONE] + [_NONE] * (len(heads) - 2)
        lines.append(_row([entry.title, *cells, "; ".join(map(recovery, entry.recoveries)) or _NONE]))
    return "\n".join(lines)


def _cells(one: Figures, floor: Figures | None) -> list[str]:
    return [
        f"{one.round_s:.2f}",
        _NONE if floor is None else f"{one.round_s / floor.round_s:.2f}",
        *(_NONE if seconds is None else f"{seconds:.1f}" for seconds in one.goals_s),
        f"{one.pss_mb:,.0f}",
        f"{one.rss_mb:,.0f}",
        f"{one.mb_a_round:.1f}" if one.mb_a_round > 0 else _NONE,
        f"{one.started_s:.0f}",
    ]


def recovery(one: Recovery) -> str:
    """Describe the outcome of an aggregator kill."""
    if one.next_model_s is not None:
        return f"next model {one.next_model_s:.1f} s after {one.killed} was killed"
    words = f"no model within {one.waited_s:.0f} s after {one.killed} was killed ({one.left})"
    if not one.revived:
        return words
    after = "begins again with round 1" if one.then == 1 else f"goes on with round {one.then}"
    return f"{words}; {one.revived}: " + ("no model either" if one.then is None else after)


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cells) + " |"
