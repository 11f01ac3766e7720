"""Runs the comparison."""

import argparse
import json
import sys
import tempfile
from pathlib import Path

import numpy as np
import safetensors.torch
import torch

import bench.private_script
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation
from appliance.trainer.loading.task_code import code_digest
from bench import isolation
from bench.private_script.programs import digits_task
from bench.scripts import commands, datasets

PROGRAMS = Path(__file__).with_name("programs")
TASK = "digits_task:make"
SITES = 3
VALIDATION_IMAGES = 500
EPSILON = 3.0


def read_mnist(data, prefix):
    pixels = np.fromfile(data / f"MNIST/raw/{prefix}-images-idx3-ubyte", np.uint8, offset=16)
    labels = np.fromfile(data / f"MNIST/raw/{prefix}-labels-idx1-ubyte", np.uint8, offset=8)
    images = torch.from_numpy(pixels).reshape(-1, 1, 28, 28) / 255
    return (images - 0.13) / 0.31, torch.from_numpy(labels).long()


def write_sites(data, count, work):
    """Give each site ``count`` training images, and return the sites' directories."""
    images, labels = read_mnist(data, "train")
    directories = []
    for site, indices in enumerate(torch.arange(len(labels)).chunk(SITES)):
        training = indices[:count]
        validation = indices[-VALIDATION_IMAGES:]
        samples = {
            "train": (images[training], labels[training]),
            "validation": (images[validation], labels[validation]),
        }
        directory = datasets.write(samples, work / f"site{site}")
        for name, (inputs, targets) in samples.items():  # a private script gets the same samples from its site
            np.savez(directory / f"{name}.npz", images=inputs.numpy(), labels=targets.numpy())
        directories.append(directory)
    return directories


def train_script(sites, rounds, work):
    options = [
        f"--epsilon={EPSILON}",
        f"--batch-size={digits_task.BATCH_SIZE}",
        f"--rounds={rounds}",
        f"--out={work}/out",
        "--privacy-unit=index",
        *[f"--held-out={site}/validation.npz" for site in sites],
    ]
    commands.simulate(PROGRAMS / "train.py", [site / "train.npz" for site in sites], options)
    return (work / "out/model.safetensors").read_bytes()


def train_task(sites, rounds, work):
    study = Study(
        "digits",
        task=TaskSettings(name=TASK, data="digits", code=code_digest(TASK, PROGRAMS)),
        training=Training(batch_size=digits_task.BATCH_SIZE),
        rounds=Rounds(last=rounds),
        privacy=Privacy("sealed", epsilon=EPSILON),
    )
    simulation = Simulation(study, [Data(path=site) for site in sites], work, PROGRAMS)
    for _ in simulation.run(rounds, study.aggregation):
        pass
    return simulation.last_model


@torch.no_grad()
def score(model, images, labels):
    """Return a model file's accuracy in percent."""
    network = digits_task.build_network()
    network.load_state_dict(safetensors.torch.load(model))
    is_correct = network(images).argmax(1) == labels
    return 100 * is_correct.float().mean().item()


def main():
    raw = argparse.RawDescriptionHelpFormatter
    description = bench.private_script.__doc__
    parser = argparse.ArgumentParser("python -m bench.private_script", description=description, formatter_class=raw)
    parser.add_argument("data", type=Path)
    parser.add_argument("--images", type=int, default=4000, help="each site's training images, up to 19,500")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--runs", type=int, default=3)
    arguments = parser.parse_args()

    isolation.exit_on_sigterm()
    test_set = read_mnist(arguments.data, "t10k")
    results = {"task": [], "script": []}
    with tempfile.TemporaryDirectory() as directory:
        sites = write_sites(arguments.data, arguments.images, Path(directory))
        for _ in range(arguments.runs):
            for case, train in (("task", train_task), ("script", train_script)):
                work = Path(tempfile.mkdtemp(dir=directory))
                accuracy = score(train(sites, arguments.rounds, work), *test_set)
                results[case].append(accuracy)
                print(f"{case}: {accuracy:.2f} %", file=sys.stderr, flush=True)
    print(json.dumps(results))


if __name__ == "__main__":
    main()
