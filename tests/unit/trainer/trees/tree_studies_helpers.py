"""What ``test_tree_studies.py`` shares with other tests."""

import random

import joblib
import pytest

from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import Machine
from appliance.simulation.simulation import Simulation
from appliance.trainer.process.study_session import create_trainer


@pytest.fixture(autouse=True)
def seeded(monkeypatch):
    noise = SecureRandom(random.Random(0).randbytes)
    monkeypatch.setattr("appliance.trainer.trees.trainer.SecureRandom", lambda: noise)
    with joblib.parallel_config(backend="sequential"):
        yield


def simulate(study, sites, rounds=20, behavior=None):
    simulation = Simulation(study, sites[:3], sites[0].path.parent)
    list(simulation.run(rounds, study.aggregation, behavior))
    return simulation


def make_trainer(study, site):
    return create_trainer(study, {study.task.data: site}, Machine(), site.path.parent, None)
