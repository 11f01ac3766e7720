"""What ``test_sweeps.py`` shares with other tests."""

from appliance.demo.experiment.failover import FailoverSample
from appliance.demo.experiment.learning_rate import Trial
from appliance.sdk.views.status import UpdateView
from tests.unit.node.api.entries import entry

KILLS = [FailoverSample(f"node{number % 5}", 0.5 + number / 10, 1.0 + number / 4) for number in range(10)]


def _trial(rate: float, *accuracies: float, diverged: bool = False) -> Trial:
    models = [entry(r, a, 1 - a) for r, a in enumerate((0.1, *accuracies))]
    updates = [] if diverged else [UpdateView(len(accuracies), 100, local, 0.5) for local in (0.90, 0.92)]
    return Trial(rate, models, updates, diverged)
