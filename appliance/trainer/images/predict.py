"""Batch prediction: applies a model to a directory of images, and writes a row for each."""

import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import torch
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.image_options import ImageOptions
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.table_writer import write_table
from appliance.trainer.evaluation.sample_history import FindTrained, leave_out_trained
from appliance.trainer.evaluation.sample_keys import id_keys
from appliance.trainer.images.dataset import image_id
from appliance.trainer.images.decoding import Survey
from appliance.trainer.images.directory import class_indices, class_names, format_examples, list_images, to_text
from appliance.trainer.images.task import ImageClassification
from appliance.trainer.loading.task_code import verify_requirements
from appliance.trainer.personalization.ensemble import EnsembleModule, PersonalizedModel
from appliance.trainer.training.shared_tensors import Network


def predict_images(
    study: Study,
    model: bytes,
    source: Path,
    target: Path,
    data: Data | None = None,
    *,
    code_dir: Path | None = None,
    personalized: PersonalizedModel | None = None,
    threshold: float | None = None,
    report: Callable[[str], None] = lambda _: None,
    find_trained: FindTrained = lambda keys: (np.zeros(len(keys), np.bool_), ""),
) -> tuple[int, dict[str, float]]:
    """Write each image's path, class directory, predicted class and class probabilities.

    The other arguments and the result are those of ``tabular.predict.predict``. Raises OperatorError.
    """
    verify_requirements(study.task, code_dir)
    task = ImageClassification(study.task, code_dir)
    options, directory = task.options, list_images(source, needs_classes=False)
    if threshold is not None and task.classes != 2:
        raise OperatorError(f"--threshold needs a study with two classes, and this one has {task.classes}")
    network = Network(task, study.training.seed).load(model)
    if personalized is not None:
        local_network = Network(task, study.training.seed).load(personalized.model)
        network = EnsembleModule(network, local_network, personalized.weights)
    network.train(mode=False)
    files, step, survey = directory.files, study.training.batch_size, Survey()
    probabilities = np.empty((len(files), task.classes))
    with torch.inference_mode():
        for start in range(0, len(files), step):
            batch = [
                survey.read(source / file, options.size, options.bit_depth) for file in files[start : start + step]
            ]
            if not survey.errors:  # otherwise the rest is only read, to name all unusable images
                outputs = network(task.inputs(torch.from_numpy(np.array(batch))))
                probabilities[start : start + step] = torch.softmax(outputs, dim=1).numpy()
    if survey.errors:
        raise OperatorError(survey.error_text)
    written = probabilities.round(6)  # so that a threshold read from the file selects the rows that it appears to
    predicted = probabilities.argmax(1) if threshold is None else (written[:, 1] >= threshold).astype(np.int64)
    names = class_names(files, data)
    labels = np.array(class_indices(names, options.classes))
    columns = {
        "label": [options.classes[label] if label >= 0 else None for label in labels],
        "predicted": np.array(options.classes)[predicted],
        **{f"probability_{name}": column for name, column in zip(options.classes, written.T, strict=True)},
    }
    with tempfile.TemporaryDirectory() as scratch:  # ``write_table`` adds columns to a file
        listing = Path(scratch, "files.parquet")
        pyarrow.parquet.write_table(pa.table({"file": [*map(to_text, files)]}), listing)
        write_table(Table(listing, text_columns=()), target, {key: pa.array(each) for key, each in columns.items()})
    results = list[str]()
    if (labels >= 0).any():
        if unknown := sorted({name for name, label in zip(names, labels, strict=True) if name and label < 0}):
            results.append(warning_line(f"the study has no class {format_examples(unknown)}, so these have no label"))
        keys = id_keys(image_id(os.path.join(source, file)) for file in files)
        results += leave_out_trained(labels, keys, find_trained, "images")
        results += _results(options, labels, predicted)
    for line in (*directory.notes, *survey.depth_warnings(options.bit_depth), *results):
        report(line)
    return len(files), dict(zip(options.classes, np.bincount(predicted, minlength=task.classes).tolist(), strict=True))


def _results(options: ImageOptions, labels: NDArray[np.int64], predicted: NDArray[np.int64]) -> Iterator[str]:
    """Yield the results on the images that have a label."""
    subsets = [("accuracy", labels >= 0, "a label")]
    if len(options.classes) == 2:
        subsets += [("sensitivity", labels == 1, options.classes[1]), ("specificity", labels == 0, options.classes[0])]
    for metric, mask, subject in subsets:
        if count := mask.sum():
            correct = (predicted == labels)[mask].sum()
            yield escape_unprintable(
                f"{metric} {100 * correct / count:.1f} % ({correct} of {count} images with {subject})"
            )
