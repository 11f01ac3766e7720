"""The image studies that `study new --weights FILE --size 64` writes, on sites with uneven classes and pooled.

    python -m bench.label_skew [CASE ...] [--data DIR]

DIR has a directory of images for each site, and one named test. bench/README.md describes the default ones.
A case is named like frozen-federated or tuned-pooled. In frozen-classes and tuned-classes, each site has one class.
A case that ends in -lda adds --compute-last-layer, and frozen-federated-private adds --epsilon 8.
The studies run in the product's simulation, on one core. Each seed has its own validation split.
"""

import argparse
import csv
import hashlib
import json
import shutil
import statistics
import sys
import tempfile
from pathlib import Path
from unittest import mock

import torch
from huggingface_hub import hf_hub_download
from msgspec.structs import replace

from appliance.drafting.from_images import ImageChoices, draft_from_images
from appliance.drafting.study_text import Target
from appliance.protocol.settings import Data
from appliance.simulation import workers
from appliance.simulation.simulation import Simulation
from appliance.study_setup.study_file import load_study
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.trainer.images import task
from appliance.trainer.images.network import build_network
from appliance.trainer.images.predict import predict_images
from appliance.trainer.training import sample_isolation
from bench import isolation

SITES = ("federated", "federated-lda", "classes", "classes-lda", "pooled")
CASES = [f"{layers}-{sites}" for layers in ("frozen", "tuned") for sites in SITES]
PRIVATE_CASE = "frozen-federated-private"
CASES.append(PRIVATE_CASE)
FEATURES = {}
"""The frozen backbone's output, by the digest of its input."""


def build_caching_network(options, weights):
    """Build the product's ResNet. If an image's features can't change, compute them only once."""
    network = build_network(options, weights)
    has_constant_features = options.freeze and options.batch_norm == "frozen" and not options.augment
    if not has_constant_features:
        return network

    *layers, head = network.children()
    backbone = torch.nn.Sequential(*layers, torch.nn.Flatten())

    def forward(images):
        keys = [hashlib.sha256(image.numpy().tobytes()).digest() for image in images]
        if any(key not in FEATURES for key in keys):
            FEATURES.update(zip(keys, backbone(images), strict=True))
        features = torch.stack([FEATURES[key] for key in keys])
        return head(features)

    network.forward = forward
    return network


class EmptySnapshot(ModuleSnapshot):
    """No sample writes to the ResNet, and restoring it after each one would take far longer than the cached step."""

    def __init__(self, *_roots):
        super().__init__()


def draft_study(case, sites, weights, work):
    target = Target("images", members=len(sites))
    choices = ImageChoices(
        weights=weights,
        size=64,
        freeze=case.startswith("frozen"),
        compute_last_layer=case.endswith("-lda"),
        epsilon=8.0 if case == PRIVATE_CASE else None,
    )
    draft = draft_from_images("skew", sites, choices, weights.parent, target)

    file = work / "skew.toml"
    file.write_text(draft.text)
    return load_study(file)


def measure(case, seed, data, weights, max_rounds, work):
    """Run a study, and return the test accuracy of its best model in percent."""
    directories = sorted(path for path in data.iterdir() if path.is_dir() and path.name != "test")
    if "federated" not in case:
        for site in directories:
            for images in site.iterdir():
                new_site = "pooled" if "pooled" in case else images.name
                shutil.copytree(images, work / "sites" / new_site / images.name / site.name)
        directories = sorted((work / "sites").iterdir())

    sites = [Data("images", directory, seed=seed) for directory in directories]
    study = draft_study(case, sites, weights, work)
    study = replace(study, training=replace(study.training, seed=seed))
    study.task.options["copies"] = "together"  # the same split in all cases

    simulation = Simulation(study, sites, work, weights.parent)
    rounds = min(max_rounds or study.rounds.last, study.rounds.last)
    for number, metrics in enumerate(simulation.run(rounds, study.aggregation)):
        print(f"  round {number}: loss {metrics.loss:.3f}, accuracy {metrics.accuracy:.3f}", file=sys.stderr)

    predictions = work / "predictions.csv"
    predict_images(study, simulation.best_model, data / "test", predictions, code_dir=weights.parent)
    with predictions.open() as file:
        accuracy = 100 * statistics.mean(row["label"] == row["predicted"] for row in csv.DictReader(file))
    print(f"{case}, seed {seed}: {accuracy:.2f} %, {len(simulation.events.rollbacks)} rollbacks", file=sys.stderr)
    return accuracy


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=CASES, metavar="CASE")
    parser.add_argument("--data", type=Path, default=Path(".bench/steel"))
    parser.add_argument("--weights", type=Path, help="a ResNet-18; by default, it downloads timm/resnet18.a1_in1k")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--rounds", type=int, help="the maximum, instead of the study's")
    arguments = parser.parse_args()
    if not set(arguments.cases) <= set(CASES):
        parser.error(f"the cases are {', '.join(CASES)}")
    if not (arguments.data / "test").is_dir():
        parser.error(f"{arguments.data} has no directory test")

    isolation.exit_on_sigterm()
    data = arguments.data.absolute()
    weights = Path(arguments.weights or hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")).absolute()
    results = {case: [] for case in arguments.cases}
    with (
        mock.patch.object(workers, "count_workers", return_value=0),  # the sites share this process's cache
        mock.patch.object(task, "build_network", build_caching_network),
        mock.patch.object(sample_isolation, "ModuleSnapshot", EmptySnapshot),
    ):
        for case, accuracies in results.items():
            for seed in arguments.seeds:
                with tempfile.TemporaryDirectory() as work:
                    accuracies.append(measure(case, seed, data, weights, arguments.rounds, Path(work)))
    print(json.dumps(results))


if __name__ == "__main__":
    main()
