"""Renders a leader failover as a self-contained animated SVG: no scripts, fonts or external files."""

import math
from html import escape
from itertools import combinations

from msgspec import Struct

from appliance.common.ids import NodeName, Round

WIDTH, HEIGHT = 920, 400
CENTRE, RADIUS = (694, 206), 128
LEAD_IN_S, PAUSE_S = 2.4, 6.0
FADE_S = 0.14
NEWS_S = 1.2
"""Duration of the highlight that shows that a node has the new model."""
_COMES = {
    "": (FADE_S, "opacity: 0", "opacity: 1"),
    "line": (0.35, "opacity: 1; stroke-dashoffset: 1", "opacity: 1; stroke-dashoffset: 0"),
}
"""Entry transitions by name: duration in seconds, initial style, final style."""

_STYLE = """
svg { --paper: #fbfcfc; --ink: #14191c; --dim: #535f67; --line: #d5dbdf; --lead: #1740c4; --wrong: #b3210f }
@media (prefers-color-scheme: dark) {
  svg { --paper: #0d1113; --ink: #edf1f2; --dim: #9ba8af; --line: #2b343a; --lead: #9db4ff; --wrong: #ff9583 }
}
text { font: 17px -apple-system, "Segoe UI", "Noto Sans", Roboto, "Helvetica Neue", Arial, sans-serif }
text { font-variant-numeric: tabular-nums; fill: var(--dim) }
.big { font-size: 54px; font-weight: 700; letter-spacing: -0.045em }
.ink, .big { fill: var(--ink) }
.dim { fill: var(--dim) }
.lead { fill: var(--lead) }
.wrong { fill: var(--wrong) }
b, .ink, .name.lead, .name.wrong { font-weight: 650 }
.paper { fill: var(--paper) }
line, path, circle { stroke-width: 2.5; fill: none; stroke: var(--ink) }
.link { stroke: var(--line); stroke-width: 1.5 }
.sent { stroke: var(--lead); stroke-width: 4; stroke-dasharray: 1 }
circle.node { fill: var(--paper) }
circle.done { fill: var(--ink) }
circle.leader { fill: var(--lead); stroke: var(--lead) }
.news { stroke: var(--lead); stroke-width: 3 }
.dead { stroke: var(--wrong) }
circle.dead { fill: var(--paper) }
"""


class Recording(Struct, frozen=True, kw_only=True):
    """The timeline of a round whose leader was killed. All times are in seconds relative to the kill.

    Attributes:
        updates: the number of updates in the committed model.
        trained: when each node finished training.
        received: when the old leader received each node's update.
        received_again: when the new leader received it.
    """

    nodes: list[NodeName]
    round: Round
    leader: NodeName
    successor: NodeName
    opened_s: float
    elected_s: float
    committed_s: float
    updates: int
    trained: dict[NodeName, float]
    received: dict[NodeName, float]
    received_again: dict[NodeName, float]


class _Film:
    """Converts time intervals to CSS classes of a looping animation. With reduced motion, the last frame is shown."""

    def __init__(self, begin: float, end: float) -> None:
        self._begin, self._length = begin, end - begin
        self.rules = [f"[class*=at] {{ animation: {self._length:.2f}s infinite }}"]

    def _percent(self, at: float) -> str:
        return f"{min(max(100 * (at - self._begin) / self._length, 0), 100):.2f}%"

    def shows(self, since: float | None = None, until: float | None = None, kind: str = "") -> str:
        """Return a CSS class for an element visible between two times. ``transition`` is a key of ``_TRANSITIONS``."""
        takes, hidden, seen = _COMES[kind]
        steps = [f"0% {{ {seen if since is None else hidden} }}"]
        if since is not None:
            full = since + takes if until is None else min(since + takes, until)
            steps += [f"{self._percent(since)} {{ {hidden} }}", f"{self._percent(full)} {{ {seen} }}"]
        if until is not None:
            steps += [f"{self._percent(until)} {{ {seen} }}", f"{self._percent(until + FADE_S)}, 100% {{ opacity: 0 }}"]
        name = f"at{len(self.rules)}"
        last = "" if until is None else f".{name} {{ opacity: 0 }} "
        self.rules.append(f"{last}.{name} {{ animation-name: {name} }} @keyframes {name} {{ {' '.join(steps)} }}")
        return name


def draw(seen: Recording) -> str:
    """Return the SVG document."""
    begin, end = seen.opened_s - LEAD_IN_S, seen.committed_s + PAUSE_S
    film = _Film(begin, end)
    parts = [*_mesh(seen, film), *_headlines(seen, film), *_diary(seen, film)]
    curtain = f'<rect class="paper curtain" width="{WIDTH}" height="{HEIGHT}" rx="12"/>'
    edge = 100 * 0.4 / (end - begin)
    rules = [
        *film.rules,
        f".curtain {{ opacity: 0; animation: curtain {end - begin:.2f}s infinite }}",
        f"@keyframes curtain {{ 0%, 100% {{ opacity: 1 }} {edge:.2f}%, {100 - edge:.2f}% {{ opacity: 0 }} }}",
        "@media (prefers-reduced-motion: reduce) { * { animation: none !important } }",
    ]
    told = (
        f"Five nodes train together. {seen.leader} leads and is killed. {seen.successor} leads {seen.elected_s:.2f} s "
        f"later, and round {seen.round} is committed {seen.committed_s:.2f} s after the kill. Nothing is lost."
    )
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-labelledby="t">',
            f'<title id="t">{escape(told)}</title>',
            f"<style>{_STYLE}{chr(10).join(rules)}\n</style>",
            f'<rect class="paper" width="{WIDTH}" height="{HEIGHT}" rx="12"/>',
            *parts,
            curtain,
            "</svg>\n",
        ]
    )


def _text(x: float, y: float, kind: str, text: str, **more: str) -> str:
    attributes = "".join(f' {name.replace("_", "-")}="{value}"' for name, value in more.items())
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{kind}"{attributes}>{text}</text>'


def _headlines(seen: Recording, film: _Film) -> list[str]:
    """Return the two headline rows, with the text for each stage of the failover."""
    leads = '<tspan class="lead">{}</tspan> leads.'
    first = [
        (None, 0.0, leads.format(seen.leader)),
        (0.0, seen.elected_s, f'<tspan class="wrong">{seen.leader} is killed.</tspan>'),
        (seen.elected_s, None, leads.format(seen.successor)),
    ]
    second = [
        (None, 0.0, "All nodes are up."),
        (0.0, seen.elected_s, "No leader."),
        (seen.elected_s, seen.committed_s, f"{seen.elected_s:.2f} s later."),
        (seen.committed_s, None, "Nothing is lost."),
    ]
    return [
        _text(44, y, f"big {colour} {film.shows(since, until)}", text)
        for y, colour, lines in ((92, "ink", first), (150, "dim", second))
        for since, until, text in lines
    ]


def _diary(seen: Recording, film: _Film) -> list[str]:
    """Return the timestamped event list."""
    members = len(seen.nodes)
    lines = [
        (0.0, f"kill -9 {seen.leader}", f"It had {len(seen.received)} of the {members} updates of round {seen.round}."),
        (seen.elected_s, f"{seen.successor} is elected", "The sites resend their pending updates."),
        (seen.committed_s, f"Round {seen.round} is committed", f"{seen.updates} updates, and nobody trained twice."),
    ]
    before = film.shows(until=0.0)
    drawn = [
        _text(46, 222, f"ink {before}", "Five sites train one model together."),
        _text(46, 244, f"dim {before}", "Each sends its encrypted update to the leader."),
    ]
    for number, (at, what, more) in enumerate(lines):
        y, kind = 222 + 52 * number, film.shows(at)
        drawn.append(_text(46, y, f"ink {kind}", f"{at:.2f} s"))
        drawn.append(_text(118, y, f"ink {kind}", what))
        drawn.append(_text(118, y + 22, f"dim {kind}", more))
    return drawn


def _mesh(seen: Recording, film: _Film) -> list[str]:
    """Return the nodes, their links, and the updates in transit to the leader."""
    places = {}
    for index, node in enumerate(seen.nodes):
        angle = 2 * math.pi * index / len(seen.nodes) - math.pi / 2
        places[node] = (CENTRE[0] + RADIUS * math.cos(angle), CENTRE[1] + RADIUS * math.sin(angle))

    def line(kind: str, start: NodeName, end: NodeName) -> str:
        (x1, y1), (x2, y2) = places[start], places[end]
        return f'<path class="{kind}" pathLength="1" d="M{x1:.0f} {y1:.0f}L{x2:.0f} {y2:.0f}"/>'

    cut = film.shows(until=0.0)
    drawn = [line(f"link {cut}" if seen.leader in pair else "link", *pair) for pair in combinations(seen.nodes, 2)]
    for node, at in seen.received.items():
        if node != seen.leader:
            drawn.append(line("sent " + film.shows(at, 0.0, "line"), node, seen.leader))
    for node, at in seen.received_again.items():
        if node != seen.successor:
            drawn.append(line("sent " + film.shows(at, None, "line"), node, seen.successor))
    news = film.shows(seen.committed_s, seen.committed_s + NEWS_S)
    drawn += [
        f'<circle class="news {news}" cx="{x:.0f}" cy="{y:.0f}" r="{25 if node == seen.successor else 17}"/>'
        for node, (x, y) in places.items()
        if node != seen.leader
    ]
    for node, (x, y) in places.items():
        drawn += _node(seen, film, node, x, y)
    return drawn


def _node(seen: Recording, film: _Film, node: NodeName, x: float, y: float) -> list[str]:
    """Return one node: hollow while training, then filled; enlarged as leader; crossed out once killed."""

    def circle(kind: str, radius: int) -> str:
        return f'<circle class="{kind}" cx="{x:.0f}" cy="{y:.0f}" r="{radius}"/>'

    away = (x - CENTRE[0]) / RADIUS, (y - CENTRE[1]) / RADIUS
    anchor = "middle" if abs(away[0]) < 0.1 else "start" if away[0] > 0 else "end"
    place = (x, y - 32) if anchor == "middle" else (x + math.copysign(32, away[0]), y + 6)

    def name(kind: str) -> str:
        return _text(*place, f"name {kind}", node, text_anchor=anchor)

    drawn = [circle("node", 11), circle(f"done {film.shows(seen.trained[node])}", 11)] if node in seen.trained else []
    drawn = drawn or [circle("node", 11)]
    if node == seen.leader:
        leads, dead = film.shows(until=0.0), film.shows(0.0)
        cross = f'<path class="dead {dead}" d="M{x - 6:.0f} {y - 6:.0f}l12 12m0-12l-12 12"/>'
        return [
            *drawn,
            circle(f"leader {leads}", 20),
            name(f"lead {leads}"),
            circle(f"dead {dead}", 12),
            cross,
            name(f"wrong {dead}"),
        ]
    if node == seen.successor:
        leads = film.shows(seen.elected_s)
        return [*drawn, circle(f"leader {leads}", 20), name(film.shows(until=seen.elected_s)), name(f"lead {leads}")]
    return [*drawn, name("dim")]
