"""Measures the check for changed data, as a share of one site's training round of one epoch on the unchanged data."""

import argparse
import json
import statistics
import tempfile
import time
import timeit
from pathlib import Path
from threading import Event

import numpy as np
import pyarrow as pa
import pyarrow.csv
from PIL import Image

from appliance.protocol.settings import IMAGE_TASK, Data, Machine, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.study_session import create_trainer
from appliance.trainer.trainer import Trainer

CLASSES = ["no", "yes"]
PIXELS = 32


def write_table(path: Path, rows: int) -> TaskSettings:
    """Write a table with ten numeric features, and return a task for it."""
    rng = np.random.default_rng(0)
    columns = {f"x{index}": rng.normal(size=rows).round(4) for index in range(10)}
    labels = np.where(columns["x0"] > 0, "yes", "no")
    pyarrow.csv.write_csv(pa.table({**columns, "y": labels}), path)
    return TaskSettings(name="tabular", data="data", options={"label": "y", "classes": CLASSES, "numbers": [*columns]})


def write_images(root: Path, count: int) -> TaskSettings:
    """Write small images, and return a task with ResNet-18. Larger images would give the check a smaller share."""
    rng = np.random.default_rng(0)
    for name in CLASSES:
        (root / name).mkdir(parents=True)
    for index in range(count):
        pixels = rng.integers(256, size=(PIXELS, PIXELS, 3), dtype=np.uint8)
        Image.fromarray(pixels).save(root / CLASSES[index % 2] / f"{index}.jpg")
    return TaskSettings(name=IMAGE_TASK, data="data", options={"classes": CLASSES, "size": PIXELS})


def time_round(trainer: Trainer, limit_s: float) -> tuple[float, float]:
    """Return a round's duration, and the fraction of its mini-batches that ran. The others count at the same rate."""
    base = trainer.initial_model()
    stop = Event()
    times: list[float] = []
    fractions: list[float] = []

    def after_batch(_epoch: int, fraction: float) -> None:
        times.append(time.monotonic())
        fractions.append(fraction)
        if times[-1] - times[0] > limit_s:
            stop.set()

    began_at = time.monotonic()
    trainer.train(base, round=1, stop=stop, progress=after_batch)
    round_s = time.monotonic() - began_at

    if stop.is_set():
        epoch_s = (times[-1] - times[0]) / (fractions[-1] - fractions[0])
        round_s += (1 - fractions[-1]) * epoch_s
    return round_s, fractions[-1]


def measure(task: TaskSettings, data: Data, directory: Path, limit_s: float) -> dict[str, object]:
    """Time the checks and a round."""
    study = Study(name="bench", task=task, training=Training(epochs=1, batch_size=128))
    datasets = {task.data: data}
    watch = DatasetWatch(task.data, lambda: datasets)
    trainer = create_trainer(study, datasets, Machine(threads=2), directory, code_dir=None, watch=watch)
    round_s, measured_fraction = time_round(trainer, limit_s)

    check_s = statistics.median(timeit.repeat(watch.has_changed, setup="gc.enable()", number=1, repeat=5))
    checks = 2  # before the round, and before the local model trains
    if trainer.reads_lazily:
        checks += 1  # before the result is sent
    return {
        "samples": len(trainer.task.training) + len(trainer.task.held_out),
        "check_s": round(check_s, 6),
        "checks": checks,
        "round_s": round(round_s, 2),
        "measured_fraction": round(measured_fraction, 3),
        "percent": round(100 * checks * check_s / round_s, 4),
    }


def main() -> None:
    """Print the figures for a table and for images as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--images", type=int, default=100_000)
    parser.add_argument("--limit", type=float, default=40.0, help="seconds of training; the rest is extrapolated")
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        table = directory / "rows.csv"
        task = write_table(table, arguments.rows)
        for_table = measure(task, Data(source="table", path=table), directory, arguments.limit)

        images = directory / "images"
        task = write_images(images, arguments.images)
        for_images = measure(task, Data(source="images", path=images), directory, arguments.limit)

    print(json.dumps({"table": for_table, "images": for_images}, indent=2))


if __name__ == "__main__":
    main()
