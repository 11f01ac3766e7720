"""Leakage through parameters that change only if a value is in the data: a name's embedding, a category's weights."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from appliance.aggregation.serialization import parse_model, serialize
from appliance.protocol.settings import Training
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.task import TabularTask
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer
from tests.security.attacks.exchange import Delta, SecureSum, apply_delta, train
from tests.security.attacks.guesser import holdout_accuracy

Present = NDArray[np.bool_]
"""Presence of each value at each site, of shape [sites, values]."""
ATTACKER, VICTIM = 0, 1

_NUM_WORDS, _NOTE_LENGTH = 200, 6
"""The number of words other than names, and the number of such words per note."""
_FIRST = [a + b for a in "BCDFGHJKLMNPRST" for b in "aeiou"]
_LAST = [a + b for a in "bdflmnrstv" for b in ("a", "an", "e", "en", "in", "o")]
NAMES = [first + last for first in _FIRST for last in _LAST]
"""First names, such as Mila, Rosan and Tobin."""


@dataclass(frozen=True)
class Leakage:
    """The results of one attack.

    Attributes:
        values: the number of values that the victim has.
        in_update: true and false positives, from the victim's individual update.
        in_masked: the same, from the victim's masked update.
        in_sum: the same, from the sum of all sites except the attacker.
        error: the distance of that sum's mean from the victim's update, relative to the update's L2 norm.
        attribution_accuracy: accuracy of guessing the site of a value in the sum, for values that only one site has.
        chance: the same for a baseline that always guesses the site with the most such values.
        by_differencing: true and false positives for the victim's unique values, found because they are absent from
            the sum of a round that the victim misses.
        unique: the number of values that only the victim has.
    """

    values: int
    in_update: tuple[int, int]
    in_masked: tuple[int, int]
    in_sum: tuple[int, int]
    error: float
    attribution_accuracy: float
    chance: float
    by_differencing: tuple[int, int]
    unique: int


def attack_names(patients: Sequence[int], seed: int) -> Leakage:
    """Attack a text model trained on notes that each begin with a patient's first name."""
    rng = np.random.default_rng(seed)
    present = np.zeros((len(patients), len(NAMES)), bool)
    tasks: list[Task] = []
    for site, count in enumerate(patients):
        chosen, task = make_notes_task(rng, count, site)
        present[site, chosen] = True
        tasks.append(task)
    return _run_attack(present, tasks, lambda change: change["embedding.weight"][: len(NAMES)], seed)


def make_notes_task(rng: np.random.Generator, count: int, site: int = 0) -> tuple[NDArray[np.int64], Task]:
    """Return the indices of the names of a site's patients, and a task on their notes."""
    chosen = rng.choice(len(NAMES), count, replace=False)
    words = rng.integers(_NUM_WORDS, size=(count, _NOTE_LENGTH))
    texts = torch.from_numpy(np.column_stack([chosen, len(NAMES) + words]))
    samples = Samples(texts, torch.from_numpy((words.mean(1) > _NUM_WORDS / 2).astype(np.int64)))
    return chosen, Notes(samples, samples, shard=site)


def attack_diagnoses(patients: Sequence[int], seed: int, rare: int = 200) -> Leakage:
    """Attack the built-in tabular task. Half of the rare diagnoses occur, each in one row of one site."""
    rng = np.random.default_rng(seed)
    present = np.zeros((len(patients), rare), bool)
    present[rng.integers(len(patients), size=rare // 2), rng.permutation(rare)[: rare // 2]] = True
    texts = ["common", *(f"rare {number}" for number in range(rare))]
    options = parse_options(
        {"label": "ill", "classes": ["no", "yes"], "numbers": ["age"], "categories": {"diagnosis": texts}}
    )
    tasks: list[Task] = []
    for site, count in enumerate(patients):
        codes = np.ones(count)
        site_values = np.flatnonzero(present[site])
        codes[rng.choice(count, len(site_values), replace=False)] = 2 + site_values
        age = rng.standard_normal(count)
        rows = torch.from_numpy(np.column_stack([age, codes]).astype(np.float32))
        samples = Samples(rows, torch.from_numpy((age + rng.standard_normal(count) > 0).astype(np.int64)))
        tasks.append(TabularTask(options, samples, samples, site))
    # The network has three inputs for the age, one per diagnosis, and one for unknown diagnoses.
    return _run_attack(present, tasks, lambda change: change["1.weight"].T[4:-1], seed)


class Notes(Task):
    """A text classifier: mean word embedding followed by a linear layer."""

    name = "notes"
    classes = 2

    def network(self) -> nn.Module:
        """Build the text classifier."""
        return _Text()


class _Text(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(len(NAMES) + _NUM_WORDS, 16)
        self.output = nn.Linear(16, 2)

    def forward(self, notes: Tensor) -> Tensor:
        logits: Tensor = self.output(self.embedding(notes).mean(1))
        return logits


def _run_attack(
    present: Present, tasks: Sequence[Task], select: Callable[[Delta], NDArray[np.float64]], seed: int
) -> Leakage:
    """Run the attack. ``select`` extracts the parameters specific to each value, of shape [values, parameters]."""
    sites = [Trainer(Training(seed=seed), task) for task in tasks]
    model = sites[0].initial_model()
    base = parse_model(model, sites[0].layout)
    updates = train(sites, model)
    exchange = SecureSum(base, updates)
    single, summed = select(updates[VICTIM].delta(base)), select(exchange.mean_delta(ATTACKER))
    next_base = apply_delta(base, exchange.mean_delta())
    remaining = [site for site in range(len(sites)) if site != VICTIM]
    later = train([sites[site] for site in remaining], serialize(next_base, sites[0].layout), round_=2)
    vanished = summed.any(1) & ~select(SecureSum(next_base, later).mean_delta(ATTACKER)).any(1)
    victim_values = present[VICTIM]
    others = present[ATTACKER + 1 :]
    unique = np.flatnonzero(others.sum(0) == 1)
    victim_only = victim_values & (others.sum(0) == 1)
    owners = others[:, unique].argmax(0)
    size = np.log(np.linalg.norm(summed[unique], axis=1))
    return Leakage(
        int(victim_values.sum()),
        _count_positives(single, victim_values),
        _count_positives(select(exchange.masked_delta(VICTIM)), victim_values),
        _count_positives(summed, victim_values),
        float(np.linalg.norm(summed - single) / np.linalg.norm(single)),
        holdout_accuracy(np.column_stack([size, size**2, size**3]), owners),
        float(np.bincount(owners).max() / len(owners)),
        (int((vanished & victim_only).sum()), int((vanished & ~victim_only).sum())),
        int(victim_only.sum()),
    )


def _count_positives(deltas: NDArray[np.float64], present: Present) -> tuple[int, int]:
    changed = deltas.any(1)
    return int((changed & present).sum()), int((changed & ~present).sum())
