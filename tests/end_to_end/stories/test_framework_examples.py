"""The Lightning and Hugging Face examples learn, and report their metrics, on a real cluster."""

from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[3] / "examples"
PASSIVE_SITE = """
from p2pfl_node import Site

for work in Site().work():
    work.submit(work.weights, samples=1)
"""
"""A site without weight or metrics, which spares the time to import a framework."""


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("example", "validation_rows"), [("lightning_module", 119), ("hugging_face_trainer", 100)])
def test_example_learns_and_reports_metrics(script_cluster, example, validation_rows):
    cluster = script_cluster
    name = example.replace("_", "-")
    with cluster.run([EXAMPLES / f"{example}.py"], ["-c", PASSIVE_SITE], ["-c", PASSIVE_SITE]):
        cluster.wait(lambda: "trainer" not in " ".join(cluster["node0"].status().faults), "the example is connected")
        cluster.start_study(name, {"exchange": "sealed", "trusted_sites": True}, training={"epochs": 2})
        best = cluster.finish(name)
    untrained = cluster.client.models(name)[0]
    assert best["held_out"] == validation_rows
    assert best["accuracy"] > max(0.85, untrained["accuracy"])
    assert best["loss"] < untrained["loss"] / 2
