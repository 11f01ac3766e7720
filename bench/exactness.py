"""Trains the same studies with secure aggregation and with the sealed exchange on real nodes, and compares the models.

    python -m bench.exactness DATA [--cases resnet batch-norm lora scikit-learn]

DATA is a directory that contains MNIST/raw. ``resnet`` downloads ``timm/resnet18.a1_in1k`` from Hugging Face. Three
local nodes run each study twice: with ``exchange = "sum"`` and shared site metrics, and with ``"sealed"``. Prints JSON
to stdout: each last model's accuracy and loss, and the largest difference between the two models in any tensor,
relative to that tensor's largest change in training, after the first and the last round.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from huggingface_hub import hf_hub_download
from msgspec.structs import replace
from sklearn.datasets import load_digits
from torch.nn import functional

from appliance.local.cluster import LocalCluster, NodeProcess, find_free_base_port
from appliance.local.cluster_checks import agreed_leader, wait_until
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Consensus, Delivery, Privacy, Rounds, Training
from appliance.sdk.node import Node
from appliance.site.client import Site
from bench import site_data
from bench.isolation import exit_on_sigterm

EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
NODES, ROUNDS, TIMEOUT_S = 3, 4, 300.0
IMAGES_PER_SITE = (300, 256, 200)
PLAN = ClusterPlan(
    nodes=NODES,
    consensus=Consensus(election_timeout_s=3.0),
    rounds=Rounds(last=ROUNDS, interval_s=0.0),
    training=Training(0.003, batch_size=32),
)
EXCHANGES = {
    "sum": {"privacy": Privacy("sum", site_metrics="shared")},
    "sealed": {"privacy": Privacy("sealed"), "delivery": Delivery(window_s=0.0)},
}

Weights = dict[str, torch.Tensor]


class ImageCase:
    """A task of ``tasks/bench_images.py`` on IID sites, with the built-in trainer."""

    def __init__(self, data: Path, directory: Path, factory: str, **options: str) -> None:
        sites = site_data.mnist_sites(data, IMAGES_PER_SITE, alpha=100, seed=0)
        files = tuple(site.write(directory / f"data{number}", number) for number, site in enumerate(sites))
        task = site_data.image_task(factory, **options)
        self.plan = replace(PLAN, data=files[0], data_per_node=files, task=task, code=site_data.TASKS)

    def running(self, files: list[Path]) -> contextlib.AbstractContextManager[LocalCluster]:
        return LocalCluster.running(files)

    def score(self, row: dict[str, Any], _weights: Weights) -> tuple[float, float]:
        """Return the accuracy and the loss that the cluster has committed."""
        return row["accuracy"], row["loss"]


class ExampleCase:
    """A program of ``examples/`` as each site's trainer. Subclasses score its models on their own rows."""

    plan, source = PLAN, ""

    @contextlib.contextmanager
    def running(self, files: list[Path]) -> Iterator[LocalCluster]:
        cluster = LocalCluster([NodeProcess.from_config(file) for file in files])
        with contextlib.ExitStack() as stack:
            for shard, node in enumerate(cluster.nodes):
                node.start()
                stack.callback(node.kill)
                program = multiprocessing.get_context("fork").Process(target=self._run_site, args=(node, shard))
                program.start()
                stack.callback(program.kill)
            yield cluster

    def _run_site(self, node: NodeProcess, shard: int) -> None:
        all_work = Site.work

        def training_work(site: Site, **options: Any) -> Iterator[Any]:
            # The examples would also train in the statistics round of ``sum``, and advance their random state.
            for work in all_work(site, **options):
                if work.kind == "train":
                    yield work
                else:
                    work.submit({}, samples=1)

        os.environ["P2PFL_SITE"] = str(node.config.state / "site/site.sock")
        with mock.patch.object(Site, "work", training_work), contextlib.redirect_stdout(None):
            _execute(self.source, shard)


class ScikitLearnCase(ExampleCase):
    source = (EXAMPLES / "scikit_learn.py").read_text().replace("[:-VALIDATION_ROWS]", "")  # train on all rows

    def _run_site(self, node: NodeProcess, shard: int) -> None:
        del sys.modules["torch"]  # so that the site API returns NumPy arrays
        super()._run_site(node, shard)

    def score(self, _row: dict[str, Any], weights: Weights) -> tuple[float, float]:
        """Score the model on the training rows of all sites."""
        images, labels = map(torch.from_numpy, load_digits(return_X_y=True))
        return _score(functional.linear(images.float() / 16, weights["coef"], weights["intercept"]), labels)


class LoraCase(ExampleCase):
    source = (EXAMPLES / "lora.py").read_text().replace("lr=5e-3", "lr=2e-5")

    def __init__(self) -> None:
        assert "lr=2e-5" in self.source
        self._example = _execute(self.source.partition("with Site()")[0], NODES)

    def score(self, _row: dict[str, Any], weights: Weights) -> tuple[float, float]:
        """Score the model on the rows of a further site."""
        example = self._example
        example["set_peft_model_state_dict"](example["model"], weights)
        with torch.no_grad():
            return _score(example["model"].eval()(input_ids=example["texts"]).logits, example["labels"])


def _execute(source: str, shard: int) -> dict[str, Any]:
    names: dict[str, Any] = {}
    with mock.patch.object(sys, "argv", ["example", str(shard), str(NODES)]):
        exec(source, names)
    return names


def _score(logits: torch.Tensor, labels: torch.Tensor) -> tuple[float, float]:
    return float((logits.argmax(1) == labels).double().mean()), float(functional.cross_entropy(logits, labels))


CASES = {
    "resnet": lambda *paths: ImageCase(
        *paths, "ResNet", weights=hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")
    ),
    "batch-norm": lambda *paths: ImageCase(*paths, "FixedOrderCnn"),
    "lora": lambda *_: LoraCase(),
    "scikit-learn": lambda *_: ScikitLearnCase(),
}


def train(case: Any, exchange: str, directory: Path) -> tuple[list[Weights], dict[str, float]]:
    """Run a case. Return the initial model and those of the first and the last round, and the last one's metrics."""
    plan = replace(case.plan, base_port=find_free_base_port(NODES), **EXCHANGES[exchange])
    files = create_cluster(directory / exchange, plan)
    with case.running(files) as cluster:
        wait_until(lambda: agreed_leader(cluster), "a leader", TIMEOUT_S)
        node = Node(files[0])
        wait_until(lambda: any(row["state"] == "finished" for row in node.studies()), "the study's end", TIMEOUT_S, 1.0)
        rows = node.models(plan.study.name)
        if any(row["updates"] != NODES for row in rows[1:]):
            raise SystemExit(f"{exchange}: a round was rolled back or lacks a site, so the runs are not comparable")
        models = [node.weights(plan.study.name, rows[index]["version"]) for index in (0, -ROUNDS, -1)]
    return models, dict(zip(("accuracy", "loss"), case.score(rows[-1], models[-1]), strict=True))


def relative_difference(initial: Weights, summed: Weights, sealed: Weights) -> float:
    """Return the largest difference in any tensor, relative to that tensor's largest change."""
    return max(
        float((summed[name] - values).abs().max() / (values - initial[name]).abs().max().clamp(1e-30))
        for name, values in sealed.items()
    )


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    arguments = parser.parse_args()
    exit_on_sigterm()
    torch.set_num_threads(1)  # a thread pool does not survive a fork
    results = {}
    for name in arguments.cases:
        with tempfile.TemporaryDirectory() as directory:
            case = CASES[name](arguments.data, Path(directory))
            (summed, sum_metrics), (sealed, sealed_metrics) = (train(case, each, Path(directory)) for each in EXCHANGES)
        differences = [relative_difference(sealed[0], summed[index], sealed[index]) for index in (1, 2)]
        results[name] = {"sum": sum_metrics, "sealed": sealed_metrics, "differences": differences}
        print(name, results[name], file=sys.stderr, flush=True)
    json.dump(results, sys.stdout, indent=2)
    print()


if __name__ == "__main__":
    main()
