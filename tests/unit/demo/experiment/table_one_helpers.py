"""What ``test_table_one.py`` shares with other tests."""

from appliance.demo.experiment.table_one import Run
from appliance.sdk.views.status import UpdateView
from tests.unit.node.api.entries import entry


def run(seed: int, local_accuracies: tuple[float, ...], aggregated: float) -> Run:
    updates = {f"node{i}": UpdateView(1, 10_000, accuracy, 0.2) for i, accuracy in enumerate(local_accuracies)}
    return Run(seed, entry(0, 0.911, 1 - 0.911), updates, entry(1, aggregated, 1 - aggregated, samples=50_000))


GOOD = [
    run(0, (0.942, 0.944, 0.946, 0.943, 0.945), 0.964),
    run(1, (0.944, 0.946, 0.942, 0.943, 0.945), 0.962),
]
