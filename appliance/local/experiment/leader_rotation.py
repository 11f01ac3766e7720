"""Leader rotation experiment: the paper's seven-day run with one leader per day, using shorter periods."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec import Struct

from appliance.common.ids import NodeName, Term
from appliance.common.settings import Consensus
from appliance.local import paper_results
from appliance.local.cluster_checks import elections, fullest, leader_of_all, until
from appliance.local.experiment.result import ReportTable, Result, Span, Spans
from appliance.local.experiment.runner import ExperimentRunner
from appliance.node.monitoring.history import Election
from appliance.operator.views import LineageEntry

PERIOD_S = 5.0
DIGITS_EPOCHS = 5
"""Few enough epochs that several rounds fit in one period."""
LOOK_EVERY_S = 0.5
PATIENCE = 4
"""The timeout, as a multiple of the expected time."""
WHOLE = 0.9
"""A tenure of at least this fraction of a period counts as ended by resignation. Measured on the leader's clock."""
FAIR = 2
"""Fairness limit: no node may be leader more than this many times as often as the average."""


class Turn(Struct, frozen=True):
    """One node's uninterrupted time as leader.

    Attributes:
        begin, end: Unix times on the node's own clock. ``end`` is None while it is still leader.
    """

    node: NodeName
    term: Term
    begin: float
    end: float | None

    @property
    def is_whole(self) -> bool:
        """Whether the tenure lasted a full period, instead of being cut short by an unplanned election."""
        return self.end is not None and self.end - self.begin >= WHOLE * PERIOD_S


def rotation(laboratory: ExperimentRunner, periods: int) -> Result:
    """Run five nodes for ``periods`` full leadership periods. Raises OperatorError."""
    plan = msgspec.structs.replace(laboratory.flat_out(DIGITS_EPOCHS), consensus=Consensus(period_s=PERIOD_S))
    said = 0

    def enough() -> list[Turn] | None:
        nonlocal said
        turns = turns_of([own for node in cluster.nodes for own in elections(node) if own.node == node.name])
        over = up_to_period([turn for turn in turns if turn.end is not None], periods)
        for turn in over[said:]:
            laboratory.reporter.say(f"{turn.node} was leader for {(turn.end or 0) - turn.begin:.1f} s")
        said, whole = len(over), sum(turn.is_whole for turn in over)
        laboratory.reporter.step(f"leader: {turns[-1].node if turns else 'none'}", whole, periods)
        return over if whole == periods else None

    with laboratory.running(laboratory.new_cluster(plan)) as cluster:
        until(lambda: leader_of_all(cluster), "all nodes to agree on a leader")
        within_s = 60.0 + PATIENCE * periods * PERIOD_S
        turns = until(enough, f"{periods} periods to complete", within_s, LOOK_EVERY_S)
        names = [node.name for node in cluster.nodes]
        lineage = fullest(node.lineage() for node in cluster.nodes)
    return result_of(turns, names, lineage, data=laboratory.data.source)


# --- analysis (no I/O) ------------------------------------------------------------------------------------------------


def turns_of(changes: Iterable[Election]) -> list[Turn]:
    """Return all tenures, oldest first, from each node's own role changes."""
    turns: list[Turn] = []
    begun: dict[NodeName, Election] = {}
    for change in sorted(changes, key=lambda change: change.at):
        if change.after == "leader":
            begun[change.node] = change
        elif change.before == "leader" and (start := begun.pop(change.node, None)) is not None:
            turns.append(Turn(change.node, start.term, start.at, change.at))
    turns += [Turn(node, start.term, start.at, None) for node, start in begun.items()]
    return sorted(turns, key=lambda turn: turn.begin)


def up_to_period(turns: Sequence[Turn], periods: int) -> list[Turn]:
    """Return the shortest prefix of tenures that has ``periods`` full periods, or all tenures if there are fewer."""
    places = [place for place, turn in enumerate(turns) if turn.is_whole]
    return list(turns[: places[periods - 1] + 1] if len(places) >= periods else turns)


def result_of(
    turns: Sequence[Turn], nodes: Sequence[NodeName], lineage: Sequence[LineageEntry], *, data: str
) -> Result:
    """Summarize the completed tenures."""
    models = Counter(model.term for model in lineage)
    counts = {node: sum(turn.node == node for turn in turns) for node in nodes}
    share = len(turns) / len(nodes)
    most = max(counts.values())
    fair = most <= FAIR * share or most == 1
    whole = sum(turn.is_whole for turn in turns)
    cut = len(turns) - whole
    short = f", and {cut} turn{'s' if cut > 1 else ''} cut short by an unplanned election" if cut else ""
    limit = "once" if most == 1 else f"twice its fair share of {share:.1f}"
    return Result(
        name="rotation",
        title="Leader rotation: nodes take turns as aggregator",
        method=[
            f"Five node processes train on {data} in back-to-back rounds. A period lasts {PERIOD_S:g} s (paper: 24 h), "
            "after which the leader resigns and transfers leadership. Leadership times come from each node's own "
            "/v1/elections, and the leader that committed each model comes from the lineage.",
        ],
        findings=[
            f"{whole} periods, {whole} resignations{short}; each node led {_range(counts)} times, none more than "
            f"{limit}; paper: {paper_results.PERIODS} resignations in seven days, in rotation."
            if fair
            else f"NOT fair: a node led {most} of {len(turns)} times, more than {limit}.",
            f"{sum(models[turn.term] for turn in turns)} global models were committed during these periods.",
        ],
        reached=fair,
        settings={"data": data, "nodes": len(nodes), "periods": whole, "period_s": PERIOD_S},
        rows=_rows(turns, models),
        tables=[_table(turns, counts, models)],
        figures=[
            Spans(
                name="rotation",
                title=f"Leader over time: {whole} periods of {PERIOD_S:g} s",
                x_label="seconds",
                rows=list(nodes),
                spans=[Span(turn.node, turn.begin - turns[0].begin, _end(turn) - turns[0].begin) for turn in turns],
            )
        ],
    )


def _range(counts: Mapping[NodeName, int]) -> str:
    least, most = min(counts.values()), max(counts.values())
    return str(least) if least == most else f"{least} or {most}" if most - least == 1 else f"{least} to {most}"


def _end(turn: Turn) -> float:
    return turn.begin if turn.end is None else turn.end


def _rows(turns: Sequence[Turn], models: Mapping[Term, int]) -> list[dict[str, str | int | float | None]]:
    return [
        {
            "turn": number,
            "leader": turn.node,
            "term": turn.term,
            "begin_s": round(turn.begin - turns[0].begin, 3),
            "end_s": round(_end(turn) - turns[0].begin, 3),
            "is_whole": "yes" if turn.is_whole else "no",
            "models": models[turn.term],
        }
        for number, turn in enumerate(turns, start=1)
    ]


def _table(turns: Sequence[Turn], counts: Mapping[NodeName, int], models: Mapping[Term, int]) -> ReportTable:
    whole = sum(_end(turn) - turn.begin for turn in turns)

    def row(node: NodeName) -> tuple[str, ...]:
        its = [turn for turn in turns if turn.node == node]
        seconds = sum(_end(turn) - turn.begin for turn in its)
        which = ", ".join(str(number) for number, turn in enumerate(turns, start=1) if turn.node == node)
        models_made = sum(models[turn.term] for turn in its)
        return (node, str(counts[node]), which, f"{seconds:.1f}", f"{seconds / whole:.0%}", str(models_made))

    return ReportTable(
        f"{len(turns)} turns",
        ("node", "turns", "turn numbers", "seconds", "share", "models"),
        [row(node) for node in counts],
    )
