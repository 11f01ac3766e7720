"""The README's failover animation is small and self-contained, and its last frame works as a still image."""

import re
from xml.etree import ElementTree

import pytest

from bench.failover_animation import Recording, render_svg

SVG = "{http://www.w3.org/2000/svg}"
MAX_BYTES = 60_000

RECORDING = Recording(
    nodes=["node0", "node1", "node2", "node3", "node4"],
    round=6,
    leader="node2",
    successor="node4",
    opened_s=-1.14,
    elected_s=0.634,
    committed_s=2.297,
    updates=4,
    trained={"node0": -1.0, "node1": -0.9, "node2": -0.8, "node3": -0.9, "node4": -0.9},
    received={"node4": -0.65, "node3": -0.52, "node1": -0.05},
    received_again={"node4": 1.0, "node3": 1.04, "node1": 1.78, "node0": 2.2},
)


@pytest.fixture(scope="module")
def svg() -> str:
    return render_svg(RECORDING)


def test_svg_is_small_and_self_contained(svg: str) -> None:
    assert len(svg.encode()) < MAX_BYTES
    assert re.findall(r"https?://[^\"]+|url\(|@import|<script|<image|href", svg) == ["http://www.w3.org/2000/svg"]


def test_svg_shows_final_frame_without_animation(svg: str) -> None:
    hidden = set(re.findall(r"\.(\w+) \{ opacity: 0 \}", svg))
    texts = [
        "".join(text.itertext())
        for text in ElementTree.fromstring(svg).iter(f"{SVG}text")  # noqa: S314 - our own
        if not hidden & set(text.get("class", "").split())
    ]
    expected = ["node4 leads.", "Nothing is lost.", "0.00 s", "kill -9 node2", "It had 3 of the 5 updates of round 6."]
    expected += ["0.63 s", "node4 is elected", "2.30 s", "Round 6 is committed", "4 updates, and nobody trained twice."]
    assert [text for text in texts if text in expected] == expected
    assert "node2 is killed." not in texts
    assert sorted(text for text in texts if re.fullmatch(r"node\d", text)) == RECORDING.nodes


def test_keyframes_are_ordered_and_within_range(svg: str) -> None:
    frames = re.findall(r"@keyframes at\d+ \{ (.*?) \} \}", svg)
    assert len(frames) > 20
    for frame in frames:
        steps = [float(percent) for percent in re.findall(r"([\d.]+)%", frame)]
        assert steps == sorted(steps), frame
        assert 0 <= steps[0] <= steps[-1] <= 100
