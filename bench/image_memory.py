"""The trainer's peak memory in one round of an image study on a real node, with few images and ten times as many.

    python -m bench.image_memory

The images are noise. The frozen backbone is timm/resnet18.a1_in1k, which it downloads.
"""

import argparse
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

COUNTS = (400, 4000)
SIZE = 96
"""At this size, 4,000 images would take 442 MB as decoded tensors."""
SETTINGS = {"last": 1, "batch_size": 4, "augment": '["crop"]'}


def write_images(root: Path, count: int) -> None:
    random = np.random.default_rng(0)
    for index in range(count):
        path = root / f"class{index % 2}" / f"{index}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        pixels = random.integers(256, size=(28, 28), dtype=np.uint8)
        Image.fromarray(pixels).save(path)


def run(work: Path, *arguments: object) -> None:
    subprocess.run(cli_command(*arguments), cwd=work, check=True, stdin=subprocess.DEVNULL, stdout=sys.stderr)


def peak_mb(pid: int | str) -> float:
    """Return the largest peak resident memory of a process and its descendants."""
    own = int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / 1e6
    children = [each for file in Path(f"/proc/{pid}/task").glob("*/children") for each in file.read_text().split()]
    return max([own, *map(peak_mb, children)])


def measure(work: Path, count: int, weights: Path) -> float:
    """Train on this many images, and return the trainer's peak memory in MB."""
    write_images(work / "images", count)
    port = find_free_base_port(1)
    run(work, "init", "site", "--data=images:images", "--nodes=1", "--base-port", port, "--task-folder", weights.parent)

    config = work / "site/node0/node.toml"
    without_local_model = "\n[trainer]\npersonalization = false\n"
    config.write_text(re.sub(r"(?m)^\[trainer\]\n|\Z", without_local_model, config.read_text(), count=1))

    run(work, "study", "new", "memory", "--weights", weights, "--size", SIZE, "--freeze", "--yes", "--config", config)
    study = work / "memory.toml"
    for key, value in SETTINGS.items():
        study.write_text(re.sub(rf"(?m)^{key} = \S+", f"{key} = {value}", study.read_text()))

    with LocalCluster.running([config]) as cluster:
        run(work, "study", "start", study, "--wait", "--config", config)
        return peak_mb(cluster.trainer.pid)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    isolation.exit_on_sigterm()

    results = {}
    for count in COUNTS:
        with tempfile.TemporaryDirectory() as directory:
            weights = Path(directory, "weights/resnet18.safetensors")
            weights.parent.mkdir()
            shutil.copy(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"), weights)
            results[count] = {"peak_mb": measure(Path(directory), count, weights)}
    print(json.dumps(results))


if __name__ == "__main__":
    main()
