"""Membership inference: decides whether a record was in a site's training set.

The attacker is a cluster member. Its features are the confidence in the record's true class of every model it has
seen: the base model of each round, its own updates, and whatever it observes of the other sites.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray

from appliance.aggregation.serialization import Arrays, parse_model, serialize
from appliance.protocol.settings import Training
from appliance.trainer.datasets.shards import Examples, Shard
from appliance.trainer.image_tasks import Ann, AnnTask
from appliance.trainer.trainer import Trainer
from tests.security.attacks.exchange import SecureSum, apply_delta, train
from tests.security.attacks.guesser import Features, advantage

SITES = 5
ATTACKER = 0
_OTHERS = range(ATTACKER + 1, SITES)


@dataclass(frozen=True)
class Advantages:
    """Membership advantage (true positive rate minus false positive rate), averaged over the victim sites.

    Attributes:
        vs_non_member: for distinguishing the victim's records from records that no site has.
        vs_other_site: for distinguishing the victim's records from another site's records.
    """

    vs_non_member: float
    vs_other_site: float


@dataclass(frozen=True)
class Experiment:
    """The parameters of one experiment. Each site trains on its own ``rows`` images."""

    rows: int
    epochs: int
    rounds: int


def infer_membership(
    images: Examples, experiment: Experiment, seed: int, missing: int | None = None
) -> tuple[Advantages, Advantages]:
    """Return the advantages of an attacker that sees each update, and of one that sees only sums.

    ``missing``: a site that misses the second round. It is then the only victim.
    """
    order = np.random.default_rng(seed).permutation(len(images))
    starts = range(0, (SITES + 1) * experiment.rows, experiment.rows)
    parts = [images.take(order[start : start + experiment.rows]) for start in starts]  # the last is held out
    training = Training(epochs=experiment.epochs, seed=seed)
    sites = [Trainer(training, AnnTask(Shard(number, part, part))) for number, part in enumerate(parts[:SITES])]
    model = sites[0].initial_model()
    individual: list[Arrays] = []
    summed: list[Arrays] = []
    for round_ in range(1, experiment.rounds + 1):
        base = parse_model(model, sites[0].layout)
        updates = train([site for number, site in enumerate(sites) if (number, round_) != (missing, 2)], model, round_)
        exchange = SecureSum(base, updates)
        own, *others = (update.weights for update in updates)
        individual += [base, own, *others]
        summed += [base, own, apply_delta(base, exchange.mean_delta(ATTACKER))]
        model = serialize(apply_delta(base, exchange.mean_delta()), sites[0].layout)
    victims = _OTHERS if missing is None else [missing]
    return _advantages(individual, parts, victims), _advantages(summed, parts, victims)


def _advantages(models: Sequence[Arrays], parts: Sequence[Examples], victims: Sequence[int]) -> Advantages:
    features = [_log_odds(models, part) for part in parts]
    vs_non_member = [advantage(features[victim], features[SITES]) for victim in victims]
    vs_other_site = [
        advantage(features[victim], np.concatenate([features[other] for other in _OTHERS if other != victim]))
        for victim in victims
    ]
    return Advantages(float(np.mean(vs_non_member)), float(np.mean(vs_other_site)))


def _log_odds(models: Sequence[Arrays], part: Examples) -> Features:
    """Return each model's log-odds of the true classes: [records, models]."""
    network, pixels = Ann(), torch.from_numpy(part.images) / 255
    labels = torch.from_numpy(part.labels.astype(np.int64))[:, None]
    columns: list[NDArray[np.float64]] = []
    for model in models:
        network.load_state_dict({name: torch.from_numpy(values.copy()) for name, values in model.items()})
        with torch.no_grad():
            logits = network(pixels).double()
        rest = logits.scatter(1, labels, -torch.inf).logsumexp(1)
        columns.append((logits.gather(1, labels)[:, 0] - rest).numpy())
    return np.column_stack(columns)
