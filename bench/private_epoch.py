"""Measures the CPU time of a private epoch of a small CNN, as a task and in a script, beside Opacus's.

    python -m bench.private_epoch [--rows 2048] [--repeats 5]

The network is that of Opacus's MNIST example, and the images are random. The contenders take turns in one process with
one thread, after an epoch each to warm up. Opacus has its defaults, so its noise is not from a secure generator.

Prints JSON, by contender: the median CPU time of an epoch, and its ratio to Opacus's.
"""

import argparse
import json
import statistics
import time
import warnings
from types import SimpleNamespace

import opacus
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from appliance.dp_sgd.clipping import MAX_GRAD_NORM
from appliance.dp_sgd.epoch import EpochPlan, UnitReader, train_epoch
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import Training
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.dp_sgd import DpSgdLoop
from appliance.trainer.task import Samples, Task
from appliance.trainer.training.shared_tensors import Network
from bench.arguments import at_least

BATCH_SIZE = 64
LEARNING_RATE = 0.1
NOISE = 1.0


def small_cnn():
    return nn.Sequential(
        nn.Conv2d(1, 16, 8, stride=2, padding=3),
        nn.ReLU(),
        nn.MaxPool2d(2, stride=1),
        nn.Conv2d(16, 32, 4, stride=2),
        nn.ReLU(),
        nn.MaxPool2d(2, stride=1),
        nn.Flatten(),
        nn.Linear(512, 32),
        nn.ReLU(),
        nn.Linear(32, 10),
    )


class CnnTask(Task):
    name = "cnn"
    classes = 10

    def network(self):
        return small_cnn()

    def optimizer(self, parameters, settings):
        return torch.optim.SGD(parameters, settings.learning_rate)


def prepare_opacus(images, labels, _plan):
    model = small_cnn()
    model, optimizer, loader = opacus.PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), LEARNING_RATE),
        data_loader=DataLoader(TensorDataset(images, labels), BATCH_SIZE),
        noise_multiplier=NOISE,
        max_grad_norm=MAX_GRAD_NORM,
    )

    def run_epoch():
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()

    return run_epoch


def prepare_task(images, labels, plan):
    samples = Samples(images, labels)
    task = CnnTask(samples, samples)
    settings = Training(epochs=1, batch_size=BATCH_SIZE, learning_rate=LEARNING_RATE)
    task_plan = PrivacyPlan(delta=1e-5, whole=1.0, cases=1, rounds=1, **plan._asdict())
    account = SimpleNamespace(plan=task_plan, rng=SecureRandom())
    loop = DpSgdLoop(task, Network(task, seed=0), settings, 1, account)
    return lambda: list(loop.run())


def prepare_script(images, labels, plan):
    model = small_cnn()
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    dataset = TensorDataset(images, labels)
    rng = SecureRandom()

    def draw_batch():
        return rng.poisson_sample(len(dataset), plan.rate).tolist()

    def run_epoch():
        reader = UnitReader(lambda index: [dataset[index]])
        train_epoch(model, optimizer, draw_batch, reader, nn.CrossEntropyLoss(), plan=plan)

    return run_epoch


def measure(rows, repeats):
    images = torch.randn(rows, 1, 28, 28)
    labels = torch.randint(10, (rows,))
    steps = -(-rows // BATCH_SIZE)
    plan = EpochPlan(steps=steps, rate=1 / steps, rows=rows, noise=NOISE)  # as Opacus derives it

    contenders = {"opacus": prepare_opacus, "task": prepare_task, "script": prepare_script}
    epochs = {name: prepare(images, labels, plan) for name, prepare in contenders.items()}
    times = {name: [] for name in epochs}
    for _ in range(1 + repeats):
        for name, run_epoch in epochs.items():
            start = time.process_time()
            run_epoch()
            times[name].append(time.process_time() - start)

    medians = {name: statistics.median(seconds[1:]) for name, seconds in times.items()}
    return {
        name: {"cpu_s": round(seconds, 3), "ratio": round(seconds / medians["opacus"], 2)}
        for name, seconds in medians.items()
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=at_least(BATCH_SIZE), default=2048)
    parser.add_argument("--repeats", type=at_least(1), default=5)
    arguments = parser.parse_args()

    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Secure RNG turned off|Full backward hook")
    print(json.dumps(measure(arguments.rows, arguments.repeats), indent=2))


if __name__ == "__main__":
    main()
