"""The quality of the served model when one of five sites is faulty, without and with site metrics and a norm limit.

    python -m bench.faults DATA [--seeds 3 4] [--faults NAME ...] [--datasets mnist table]

DATA is a directory that contains MNIST/raw. Each study runs in ``Simulation``, with the encoding, the norm limits, the
vote and the rollbacks of a cluster. Its best model is then scored on clean test data: accuracy for MNIST, F1 for the
table. Prints JSON to stdout.
"""

import argparse
import functools
import itertools
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import joblib
import msgspec
import numpy as np

from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import parse_model, read_network_layout, serialize
from appliance.aggregation.wide_ring import Words
from appliance.demo.fraud.scenario import TASK
from appliance.federation.secagg.encoding import LocalResult
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.settings import Aggregation, Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.simulation.secure_sum import SiteBehavior
from appliance.simulation.simulation import Simulation
from bench import site_data
from bench.site_checks import SiteChecks

ROUNDS = 14
FIRST_TRAINED_VERSION = 2
FAULT_START_VERSION = 4
"""Scaled updates and garbage begin with this base model, in the fourth training round."""
CLAIMED_ROWS = 100_000
TRAINING_ROWS = {"mnist": 3840, "table": 20_480}
EQUAL, UNEQUAL = (0.2,) * 5, (0.05, 0.09, 0.14, 0.2, 0.52)
FAULTY_SITE = "site4"
DEFENCES = ("hidden", "shared", "limited")
"""No site metrics; shared site metrics, as in a draft; and those with a norm limit."""


@dataclass(frozen=True)
class Fault(SiteBehavior):
    """What is wrong at the last site.

    Attributes:
        shares: each site's share of the training rows.
        is_capped: the study sets ``aggregation.most_samples`` to the size of the largest site.
    """

    shares: tuple[float, ...] = EQUAL
    has_wrong_units: bool = False
    has_swapped_labels: bool = False
    scale: float = 1.0
    claims_rows: bool = False
    is_capped: bool = False
    has_false_evaluation: bool = False
    sends_garbage: bool = False

    def result(self, site: str, plan: RoundPlan, base: bytes, result: LocalResult) -> LocalResult:
        if site != FAULTY_SITE:
            return result
        if self.claims_rows:
            result = replace(result, samples=CLAIMED_ROWS)
        if self.has_false_evaluation and plan.kind != "describe":
            is_praised = plan.head.version == FIRST_TRAINED_VERSION
            result = replace(result, statistics=_false_counts(plan.initial.classes, is_praised=is_praised))
        if self.scale != 1 and plan.kind == "train" and plan.head.version >= FAULT_START_VERSION:
            layout = read_network_layout(base)
            old, new = parse_model(base, layout), parse_model(result.weights, layout)
            scaled = {name: old[name] + np.float32(self.scale) * (new[name] - old[name]) for name in old}
            result = replace(result, weights=serialize(scaled, layout))
        return result

    def vector(self, site: str, plan: RoundPlan, chunks: Iterator[Words]) -> Iterator[Words]:
        if site != FAULTY_SITE or not self.sends_garbage or plan.head.version < FAULT_START_VERSION:
            return chunks
        rng, header = np.random.default_rng(plan.round), next(chunks)
        return itertools.chain([header], (rng.integers(2**32, size=chunk.size, dtype=np.uint32) for chunk in chunks))


FAULTS = {
    "none": Fault(),
    "units": Fault(has_wrong_units=True),
    "scaled": Fault(scale=100),
    "evaluation": Fault(has_false_evaluation=True),
    "garbage": Fault(sends_garbage=True),
    "labels": Fault(has_swapped_labels=True, claims_rows=True),
    "labels-capped": Fault(has_swapped_labels=True, claims_rows=True, is_capped=True),
    "largest-none": Fault(UNEQUAL),
    "largest-scaled": Fault(UNEQUAL, scale=100),
}


@functools.cache
def _false_counts(classes: int, *, is_praised: bool) -> bytes:
    """Return consistent statistics of many invented rows, on which a model is always right or always wrong."""
    targets = np.arange(CLAIMED_ROWS) % classes
    logits = 10 * np.eye(classes)[targets if is_praised else (targets + 1) % classes]
    return Counts.of_classes(logits, targets, CLAIMED_ROWS * is_praised, 0.0 if is_praised else 10.0).encode()


def run_study(data: Path, dataset: str, fault: Fault, defence: str, seed: int) -> dict[str, object]:
    """Return the score of a study's best model on the test set, the study's events, and the warned sites."""
    sizes = [round(share * TRAINING_ROWS[dataset]) for share in fault.shares]
    if dataset == "mnist":
        task, watch = site_data.image_task("Images"), "accuracy"
        sites, test_set = site_data.mnist_sites(data, sizes, 0.5, seed), site_data.mnist_test_set(data)
    else:
        task, watch = TASK, "f1"
        sites, test_set = site_data.payment_sites(sizes, seed), site_data.payment_test_set(seed)
    if fault.has_wrong_units:
        sites[-1] = sites[-1].with_wrong_units()
    if fault.has_swapped_labels:
        sites[-1] = sites[-1].with_swapped_labels()
    privacy = Privacy() if defence == "hidden" else Privacy(site_metrics="shared")
    most_samples = max(sizes) if fault.is_capped else Aggregation().most_samples
    aggregation = Aggregation(most_samples=most_samples, norm_limit=defence == "limited")
    study = Study(dataset, task=task, training=Training(seed=seed), rounds=Rounds(watch=watch), privacy=privacy)
    checks = SiteChecks(fault)
    with tempfile.TemporaryDirectory() as name, joblib.parallel_config("sequential"):
        directory = Path(name)
        files = [site.write(directory / f"data{number}", number) for number, site in enumerate(sites)]
        simulation = Simulation(study, files, directory, site_data.TASKS)
        list(simulation.run(ROUNDS, aggregation, checks))
        tester = Simulation(study, [test_set.write(directory / "test")], directory / "tester", site_data.TASKS)
        score = getattr(tester.evaluate(simulation.best_model), watch)
    warned = sorted({*checks.column_warnings(study), *checks.label_warnings()})
    return {"score": score, **msgspec.to_builtins(simulation.events), "warned": warned}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[3, 4])
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--datasets", nargs="+", choices=TRAINING_ROWS, default=list(TRAINING_ROWS))
    arguments = parser.parse_args()
    runs = []
    for seed, dataset, fault, defence in itertools.product(
        arguments.seeds, arguments.datasets, arguments.faults, DEFENCES
    ):
        result = run_study(arguments.data, dataset, FAULTS[fault], defence, seed)
        runs.append({"seed": seed, "dataset": dataset, "fault": fault, "defence": defence, **result})
        print(runs[-1], file=sys.stderr, flush=True)
    json.dump(runs, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    main()
