"""Studies and trainers of private trees on arrays."""

from threading import Event

import numpy as np
import torch

from appliance.aggregation.serialization import parse, read_layout, serialize_arrays
from appliance.aggregation.strategies.tree_boosting import TreeBoosting
from appliance.aggregation.trees.forest import parse_forest
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import Machine, Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.task import Samples
from appliance.trainer.trees.trainer import TreeTrainer

UNLISTED_CODE = 9


def make_study(*, classes=2, epsilon=3.0, last=12, initial=None, **trees):
    options = {
        "label": "y",
        "classes": [*range(classes)],
        "model": "trees",
        "numbers": ["x", "year"],
        "categories": {"kind": ["a", "b"]},
        "unlisted_buckets": 16,
        "trees": {"learning_rate": 0.25, **trees},
    }
    return Study(
        "s",
        initial=initial,
        task=TaskSettings("tabular", options=options),
        rounds=Rounds(last=last, watch="loss"),
        privacy=Privacy("sum", site_metrics="shared", epsilon=epsilon),
    )


def make_rows(count, *, classes=2, seed=0, code=UNLISTED_CODE):
    """The class rises with x, with its absence, with a late year, and with one unlisted code."""
    rng = np.random.default_rng(seed)
    x = np.where(rng.random(count) < 0.2, np.nan, rng.normal(size=count))
    year = rng.integers(2010, 2021, count)
    kind = rng.choice([1, 2, code], count)
    score = np.nan_to_num(x, nan=1.5) + 2 * (year > 2015) + 2 * (kind == code)
    targets = np.searchsorted(np.quantile(score, np.arange(1, classes) / classes), score)
    return Samples(torch.tensor(np.column_stack([x, year, kind]), dtype=torch.float32), torch.tensor(targets))


def with_row(rows, features, target):
    all_features = torch.cat([rows.features, torch.tensor([features], dtype=torch.float32)])
    return Samples(all_features, torch.cat([rows.targets, torch.tensor([target])]))


def make_trainer(study, rows, directory, held_out=None):
    """Trainers with one directory share their ledger, and so their noisy sizes. Each starts with the same noise."""
    held_out = held_out or rows
    task = TabularTask(parse_options(study.task.options), rows, held_out, shard=0)
    account = None
    if study.privacy.epsilon:
        noise = SecureRandom(np.random.default_rng(0).bytes)
        account = PrivacyAccount(Ledger(directory, "d", {}), study, len(rows), len(held_out), noise)
    return TreeTrainer(study, task, Machine(), account=account)


def read_update(result):
    return parse(result.weights, read_layout(result.weights))


def train(trainer, given=None):
    """Return the models of a study with this one site, from the initial one on."""
    models = [trainer.initial_model(given)]
    for _ in range(trainer.study.rounds.last):
        result = trainer.train(models[-1], stop=Event())
        strategy = TreeBoosting(parse_forest(models[-1]), trainer.study)
        strategy.add(read_update(result), result.samples)
        models.append(serialize_arrays(strategy.result()))
    return models
