"""A pretrained ResNet-18 on three uneven directories of images, compared with the same training on the pooled images.

    python -m bench.images

Every study runs on real nodes, through the commands of the tutorial. It also measures the trainer's peak memory with
ten times the images. The images are Fashion-MNIST (Xiao, Rasul and Vollgraf 2017, Zalando Research, MIT licence), from
Debian's package dataset-fashion-mnist. The weights are timm/resnet18.a1_in1k, which it downloads with huggingface_hub.
"""

import argparse
import csv
import gzip
import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from huggingface_hub import hf_hub_download
from PIL import Image

from appliance.local.cluster import LocalCluster, cli_command, find_free_base_port
from bench import isolation

CLASSES = ("top", "trouser", "pullover", "dress", "coat", "sandal", "shirt", "sneaker", "bag", "boot")
SITES = {"large": 1200, "medium": 600, "small": 200}
LACKING_SITE, LACKING_CLASS = "medium", CLASSES.index("bag")
TEST_IMAGES = 2000
MEMORY_IMAGES, MEMORY_SIZE = 400, 96
"""Ten times as many would take 442 MB as decoded tensors."""


def read_idx(directory, prefix):
    images = np.frombuffer(gzip.decompress((directory / f"{prefix}-images-idx3-ubyte.gz").read_bytes()), np.uint8)
    labels = np.frombuffer(gzip.decompress((directory / f"{prefix}-labels-idx1-ubyte.gz").read_bytes()), np.uint8)
    return images[16:].reshape(-1, 28, 28), labels[8:]


def write_images(root, images, labels, indices):
    for index in indices:
        path = root / CLASSES[labels[index]] / f"{index}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(images[index]).save(path)


def run(work, *arguments):
    subprocess.run(cli_command(*arguments), cwd=work, check=True, stdin=subprocess.DEVNULL, stdout=sys.stderr)


def peak_mb(pid):
    """Return the largest peak resident memory of a process and its descendants."""
    own = int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / 1e6
    children = [each for file in Path(f"/proc/{pid}/task").glob("*/children") for each in file.read_text().split()]
    return max([own, *map(peak_mb, children)])


def train(work, name, sites, options, settings, *, tests=True):
    """Run a study with a node for each directory. Return the trainer's peak memory, and the test accuracy."""
    data = [f"--data=images:{site}" for site in sites]
    port, config = find_free_base_port(len(sites)), f"--config={name}/node0/node.toml"
    run(work, "init", name, *data, "--nodes", len(sites), "--base-port", port, "--task-folder", "weights")
    run(work, "study", "new", name, "--weights", "weights/resnet18.safetensors", *options, "--yes", config)
    study = work / f"{name}.toml"
    # The learning rate is tuned for batch statistics. bench.label_skew measures the generated settings.
    study.write_text(re.sub(r"(?m)^batch_norm = .*\n", "", study.read_text()))
    for key, value in settings.items():
        study.write_text(re.sub(rf"(?m)^{key} = \S+", f"{key} = {value}", study.read_text()))
    files = sorted((work / name).glob("node*/node.toml"))
    for file in files:  # local-only training would compete for the processor
        file.write_text(
            re.sub(r"(?m)^\[trainer\]\n|\Z", "\n[trainer]\npersonalization = false\n", file.read_text(), count=1)
        )
    with LocalCluster.running(files) as cluster:
        run(work, "study", "start", study, "--wait", config)
        figures = {"peak_mb": peak_mb(cluster.trainer.pid)}
        if tests:
            run(work, "model", "predict", "best", "test", "--common", "--out", f"{name}.csv", config)
            with (work / f"{name}.csv").open() as file:
                figures["accuracy"] = 100 * np.mean([row["label"] == row["predicted"] for row in csv.DictReader(file)])
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
    parser.add_argument("--rounds", type=int, default=10)
    arguments = parser.parse_args()
    isolation.exit_on_sigterm()
    images, labels = read_idx(arguments.data, "train")
    with tempfile.TemporaryDirectory() as directory:
        work, start = Path(directory), 0
        (work / "weights").mkdir()
        shutil.copy(
            hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"), work / "weights/resnet18.safetensors"
        )
        for site, count in SITES.items():
            usable = np.flatnonzero((labels != LACKING_CLASS) | (site != LACKING_SITE))
            indices = usable[usable >= start][:count]
            start = indices[-1] + 1
            for name in (site, "all"):
                write_images(work / name, images, labels, indices)
        write_images(work / "test", *read_idx(arguments.data, "t10k"), range(TEST_IMAGES))
        options, settings = ["--size", 32], {"last": arguments.rounds, "learning_rate": 0.001}
        results = {
            "federated": train(work, "federated", list(SITES), options, settings),
            "pooled": train(work, "pooled", ["all"], options, settings),
        }
        for name, count in (("few", MEMORY_IMAGES), ("many", 10 * MEMORY_IMAGES)):
            write_images(work / f"{name}-images", images, labels, range(count))
            options, settings = ["--size", MEMORY_SIZE, "--freeze"], {"last": 1, "batch_size": 4}
            settings["augment"] = '["crop"]'
            results[name] = {"images": count, **train(work, name, [f"{name}-images"], options, settings, tests=False)}
    print(json.dumps(results))


if __name__ == "__main__":
    main()
