"""Creates a built-in task with synthetic samples, so that an export needs no access to the site's data."""

from pathlib import Path

import numpy as np
import torch

from appliance.aggregation.column_statistics import read_statistics
from appliance.protocol.settings import TaskSettings
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import Options, parse_options
from appliance.trainer.datasets.shards import Examples, Shard
from appliance.trainer.image_tasks import AnnTask, CnnTask, ImageTask
from appliance.trainer.loading.task_code import verify_requirements
from appliance.trainer.tabular.task import RegressionTask, TabularTask
from appliance.trainer.task import Samples, Task

_SAMPLE_COUNT = 7
_DIGIT_TASKS: dict[str, type[ImageTask]] = {AnnTask.name: AnnTask, CnnTask.name: CnnTask}


def create_synthetic_task(settings: TaskSettings, model: bytes, code_dir: Path | None) -> Task:
    """Return a built-in task whose samples serve only to trace and to verify a program. Raises OperatorError.

    Args:
        code_dir: the directory with the study's pretrained weights.
    """
    verify_requirements(settings, code_dir)
    rng = np.random.default_rng(0)
    if task_type(settings).has_feature_columns:
        return _create_tabular_task(parse_options(settings.options), model, rng)
    if task_type(settings).source == "images":
        return _create_image_task(settings, code_dir, rng)

    pixels = rng.integers(256, size=(_SAMPLE_COUNT, 28, 28), dtype=np.uint8)
    examples = Examples(images=pixels, labels=np.zeros(_SAMPLE_COUNT, np.uint8))
    shard = Shard(number=0, training=examples, held_out=examples)
    return _DIGIT_TASKS[settings.name](shard)


def _create_tabular_task(options: Options, model: bytes, rng: np.random.Generator) -> Task:
    count = len(options.numbers)
    numbers = rng.standard_normal((_SAMPLE_COUNT, count))
    pooled = read_statistics(model)
    if pooled is not None and pooled.shape[1] >= count:
        # The encoder clips values of another scale, which would hide an error in the conversion.
        _, _, mean, std = pooled[:, :count]
        numbers = mean + std * numbers
    numbers[-1] = np.nan

    codes = [rng.integers(code_count, size=_SAMPLE_COUNT) for code_count in options.code_counts]
    rows = np.column_stack([numbers, *codes])
    samples = _to_samples(rows)
    task_class = TabularTask if options.classes else RegressionTask
    return task_class(options, training=samples, held_out=samples, shard=0)


def _create_image_task(settings: TaskSettings, code_dir: Path | None, rng: np.random.Generator) -> Task:
    from appliance.trainer.images.task import ImageClassification  # noqa: PLC0415 - needs Pillow

    classification = ImageClassification(settings, code_dir)
    size = classification.options.size
    images = rng.random((_SAMPLE_COUNT, 3, size, size))

    task: Task = classification
    task.held_out = _to_samples(images)
    return task


def _to_samples(features: np.ndarray) -> Samples:
    targets = torch.zeros(len(features), dtype=torch.int64)
    return Samples(features=torch.tensor(features, dtype=torch.float32), targets=targets)
