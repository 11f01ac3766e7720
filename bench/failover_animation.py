"""Renders a leader failover as a self-contained animated SVG: no scripts, fonts or external files."""

import math
from html import escape
from itertools import combinations

from msgspec import Struct

from appliance.common.ids import NodeName, Round

WIDTH, HEIGHT = 920, 400
CENTER, RADIUS = (694, 206), 128
LEAD_IN_S, PAUSE_S = 2.4, 6.0
FADE_S = 0.14
HIGHLIGHT_S = 1.2
"""Duration of the highlight that shows that a node has the new model."""
_TRANSITIONS = {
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


class _Timeline:
    """Converts time intervals to CSS classes of a looping animation. With reduced motion, the last frame is shown."""

    def __init__(self, begin: float, end: float) -> None:
        self._begin, self._duration = begin, end - begin
        self.rules = [f"[class*=at] {{ animation: {self._duration:.2f}s infinite }}"]

    def _percent(self, at: float) -> str:
        return f"{min(max(100 * (at - self._begin) / self._duration, 0), 100):.2f}%"

    def visible(self, since: float | None = None, until: float | None = None, transition: str = "") -> str:
        """Return a CSS class for an element visible between two times. ``transition`` is a key of ``_TRANSITIONS``."""
        duration, hidden, shown = _TRANSITIONS[transition]
        steps = [f"0% {{ {shown if since is None else hidden} }}"]
        if since is not None:
            full = since + duration if until is None else min(since + duration, until)
            steps += [f"{self._percent(since)} {{ {hidden} }}", f"{self._percent(full)} {{ {shown} }}"]
        if until is not None:
            steps += [
                f"{self._percent(until)} {{ {shown} }}",
                f"{self._percent(until + FADE_S)}, 100% {{ opacity: 0 }}",
            ]
        name = f"at{len(self.rules)}"
        final_rule = "" if until is None else f".{name} {{ opacity: 0 }} "
        self.rules.append(f"{final_rule}.{name} {{ animation-name: {name} }} @keyframes {name} {{ {' '.join(steps)} }}")
        return name


def render_svg(recording: Recording) -> str:
    """Return the SVG document."""
    begin, end = recording.opened_s - LEAD_IN_S, recording.committed_s + PAUSE_S
    timeline = _Timeline(begin, end)
    parts = [*_mesh(recording, timeline), *_headlines(recording, timeline), *_event_list(recording, timeline)]
    fade_overlay = f'<rect class="paper curtain" width="{WIDTH}" height="{HEIGHT}" rx="12"/>'
    fade_percent = 100 * 0.4 / (end - begin)
    rules = [
        *timeline.rules,
        f".curtain {{ opacity: 0; animation: curtain {end - begin:.2f}s infinite }}",
        "@keyframes curtain "
        f"{{ 0%, 100% {{ opacity: 1 }} {fade_percent:.2f}%, {100 - fade_percent:.2f}% {{ opacity: 0 }} }}",
        "@media (prefers-reduced-motion: reduce) { * { animation: none !important } }",
    ]
    description = (
        f"Five nodes train together. {recording.leader} leads and is killed. "
        f"{recording.successor} leads {recording.elected_s:.2f} s "
        f"later, and round {recording.round} is committed {recording.committed_s:.2f} s after the kill. "
        "Nothing is lost."
    )
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-labelledby="t">',
            f'<title id="t">{escape(description)}</title>',
            f"<style>{_STYLE}{chr(10).join(rules)}\n</style>",
            f'<rect class="paper" width="{WIDTH}" height="{HEIGHT}" rx="12"/>',
            *parts,
            fade_overlay,
            "</svg>\n",
        ]
    )


def _text(x: float, y: float, css_class: str, text: str, **extra: str) -> str:
    attributes = "".join(f' {name.replace("_", "-")}="{value}"' for name, value in extra.items())
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{css_class}"{attributes}>{text}</text>'


def _headlines(recording: Recording, timeline: _Timeline) -> list[str]:
    """Return the two headline rows, with the text for each stage of the failover."""
    leads = '<tspan class="lead">{}</tspan> leads.'
    first = [
        (None, 0.0, leads.format(recording.leader)),
        (0.0, recording.elected_s, f'<tspan class="wrong">{recording.leader} is killed.</tspan>'),
        (recording.elected_s, None, leads.format(recording.successor)),
    ]
    second = [
        (None, 0.0, "All nodes are up."),
        (0.0, recording.elected_s, "No leader."),
        (recording.elected_s, recording.committed_s, f"{recording.elected_s:.2f} s later."),
        (recording.committed_s, None, "Nothing is lost."),
    ]
    return [
        _text(44, y, f"big {colour} {timeline.visible(since, until)}", text)
        for y, colour, lines in ((92, "ink", first), (150, "dim", second))
        for since, until, text in lines
    ]


def _event_list(recording: Recording, timeline: _Timeline) -> list[str]:
    """Return the timestamped event list."""
    node_count = len(recording.nodes)
    lines = [
        (
            0.0,
            f"kill -9 {recording.leader}",
            f"It had {len(recording.received)} of the {node_count} updates of round {recording.round}.",
        ),
        (recording.elected_s, f"{recording.successor} is elected", "The sites resend their pending updates."),
        (
            recording.committed_s,
            f"Round {recording.round} is committed",
            f"{recording.updates} updates, and nobody trained twice.",
        ),
    ]
    before = timeline.visible(until=0.0)
    elements = [
        _text(46, 222, f"ink {before}", "Five sites train one model together."),
        _text(46, 244, f"dim {before}", "Each sends its encrypted update to the leader."),
    ]
    for index, (at, event, detail) in enumerate(lines):
        y, css_class = 222 + 52 * index, timeline.visible(at)
        elements.append(_text(46, y, f"ink {css_class}", f"{at:.2f} s"))
        elements.append(_text(118, y, f"ink {css_class}", event))
        elements.append(_text(118, y + 22, f"dim {css_class}", detail))
    return elements


def _mesh(recording: Recording, timeline: _Timeline) -> list[str]:
    """Return the nodes, their links, and the updates in transit to the leader."""
    positions = {}
    for index, node in enumerate(recording.nodes):
        angle = 2 * math.pi * index / len(recording.nodes) - math.pi / 2
        positions[node] = (CENTER[0] + RADIUS * math.cos(angle), CENTER[1] + RADIUS * math.sin(angle))

    def line(css_class: str, start: NodeName, end: NodeName) -> str:
        (x1, y1), (x2, y2) = positions[start], positions[end]
        return f'<path class="{css_class}" pathLength="1" d="M{x1:.0f} {y1:.0f}L{x2:.0f} {y2:.0f}"/>'

    until_kill = timeline.visible(until=0.0)
    elements = [
        line(f"link {until_kill}" if recording.leader in pair else "link", *pair)
        for pair in combinations(recording.nodes, 2)
    ]
    for node, at in recording.received.items():
        if node != recording.leader:
            elements.append(line("sent " + timeline.visible(at, 0.0, "line"), node, recording.leader))
    for node, at in recording.received_again.items():
        if node != recording.successor:
            elements.append(line("sent " + timeline.visible(at, None, "line"), node, recording.successor))
    highlight = timeline.visible(recording.committed_s, recording.committed_s + HIGHLIGHT_S)
    elements += [
        f'<circle class="news {highlight}" cx="{x:.0f}" cy="{y:.0f}" r="{25 if node == recording.successor else 17}"/>'
        for node, (x, y) in positions.items()
        if node != recording.leader
    ]
    for node, (x, y) in positions.items():
        elements += _node(recording, timeline, node, x, y)
    return elements


def _node(recording: Recording, timeline: _Timeline, node: NodeName, x: float, y: float) -> list[str]:
    """Return one node: hollow while training, then filled; enlarged as leader; crossed out once killed."""

    def circle(css_class: str, radius: int) -> str:
        return f'<circle class="{css_class}" cx="{x:.0f}" cy="{y:.0f}" r="{radius}"/>'

    direction = (x - CENTER[0]) / RADIUS, (y - CENTER[1]) / RADIUS
    anchor = "middle" if abs(direction[0]) < 0.1 else "start" if direction[0] > 0 else "end"
    label_position = (x, y - 32) if anchor == "middle" else (x + math.copysign(32, direction[0]), y + 6)

    def name(css_class: str) -> str:
        return _text(*label_position, f"name {css_class}", node, text_anchor=anchor)

    elements = (
        [circle("node", 11), circle(f"done {timeline.visible(recording.trained[node])}", 11)]
        if node in recording.trained
        else []
    )
    elements = elements or [circle("node", 11)]
    if node == recording.leader:
        leads, dead = timeline.visible(until=0.0), timeline.visible(0.0)
        cross = f'<path class="dead {dead}" d="M{x - 6:.0f} {y - 6:.0f}l12 12m0-12l-12 12"/>'
        return [
            *elements,
            circle(f"leader {leads}", 20),
            name(f"lead {leads}"),
            circle(f"dead {dead}", 12),
            cross,
            name(f"wrong {dead}"),
        ]
    if node == recording.successor:
        leads = timeline.visible(recording.elected_s)
        return [
            *elements,
            circle(f"leader {leads}", 20),
            name(timeline.visible(until=recording.elected_s)),
            name(f"lead {leads}"),
        ]
    return [*elements, name("dim")]
