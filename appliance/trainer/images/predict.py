"""Batch prediction: applies a model to a directory of images, and writes a row for each."""

import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import torch
from msgspec import UNSET
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.report_lines import warning_line
from appliance.tables.table import Table
from appliance.tables.table_writer import write_table
from appliance.task_types.image_options import ImageOptions
from appliance.trainer.evaluation.loaded_samples import LoadedSamples
from appliance.trainer.evaluation.sample_identity import SampleIdentity, SampleKeys
from appliance.trainer.evaluation.sample_keys import id_keys
from appliance.trainer.evaluation.unseen_samples import FindTrained, find_unseen, leave_out_trained
from appliance.trainer.images.copies import image_id
from appliance.trainer.images.decoding import Survey
from appliance.trainer.images.directory import (
    ImageDirectory,
    canonical,
    class_indices,
    class_names,
    format_examples,
    has_image_suffix,
    list_images,
    to_text,
)
from appliance.trainer.images.label_query import LabelQuery
from appliance.trainer.images.layout import find_group
from appliance.trainer.images.listing import list_dataset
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
    find_trained: FindTrained = find_unseen,
) -> tuple[int, dict[str, float]]:
    """Write each image's path, label, predicted class and class probabilities.

    Returns the number of images, and the number of predictions of each class. ``tabular.predict.predict`` describes the
    arguments. Raises OperatorError.
    """
    verify_requirements(study.task, code_dir)
    task = ImageClassification(study.task, code_dir)
    options = task.options
    directory, names = _list_with_classes(source, data, options)
    if threshold is not None and task.classes != 2:
        raise OperatorError(f"--threshold needs a study with two classes, and this one has {task.classes}")
    if threshold is None:
        threshold = task.study_threshold

    network = Network(task, study.training.seed).load(model)
    if personalized is not None:
        local_network = Network(task, study.training.seed).load(personalized.model)
        network = EnsembleModule(network, local_network, personalized.weights)
    network.train(mode=False)
    probabilities, survey = _predict_probabilities(task, network, directory, study.training.batch_size)

    rounded = probabilities.round(6)  # so that a threshold read from the file selects the rows that it appears to
    if threshold is None:
        predicted = probabilities.argmax(axis=1)
    else:
        predicted = (rounded[:, 1] >= threshold).astype(np.int64)

    files = directory.files
    labels = np.array(class_indices(names, options.classes))
    _write_predictions(target, files, options.classes, labels=labels, predicted=predicted, probabilities=rounded)

    results: list[str] = []
    if (labels >= 0).any():
        unknown = sorted({name for name, label in zip(names, labels, strict=True) if name and label < 0})
        if unknown:
            results.append(warning_line(f"the study has no class {format_examples(unknown)}, so these have no label"))
        samples = _identify(source, files, labels, data, options)
        results += leave_out_trained(labels, find_trained(samples), "images")
        results += _results(options, labels, predicted)
    for line in directory.notes + survey.depth_warnings(options.bit_depth) + results:
        report(line)

    class_counts = np.bincount(predicted, minlength=task.classes).tolist()
    return len(files), dict(zip(options.classes, class_counts, strict=True))


def _list_with_classes(source: Path, data: Data | None, options: ImageOptions) -> tuple[ImageDirectory, list[str]]:
    """Return the images below ``source``, and each image's class name, which is empty without a label."""
    directory = list_images(source, needs_classes=False)
    labelled = _find_labelled_data(source, data)
    if labelled is None:
        return directory, class_names(directory.files, data)

    query = LabelQuery(classes=options.classes, label=options.label or None)
    columns = {**(labelled.columns or {}), "group": False}  # predictions need no patients
    [listing] = list_dataset(replace(labelled, columns=columns), query)
    listing.require_valid()

    prefix = source.resolve().relative_to(listing.root.resolve())
    class_by_path = {Path(image.file): image.class_name for image in listing.images}
    files = [file for file in directory.files if prefix / file in class_by_path or has_image_suffix(file)]
    if not files:
        raise OperatorError(f"{source}: has no images")

    names = [class_by_path.get(prefix / file, "") for file in files]
    return ImageDirectory(root=source, files=files, notes=listing.notes), names


def _identify(
    source: Path, files: Sequence[str], labels: NDArray[np.int64], data: Data | None, options: ImageOptions
) -> LoadedSamples:
    """Return the keys of the images that have a label."""
    labelled = [file for file, label in zip(files, labels, strict=True) if label >= 0]
    contents = id_keys(image_id(os.path.join(source, file)) for file in labelled)
    try:
        group_source, patients = _find_patients(source, labelled, data, options)
    except OperatorError:  # the comparison says that it lacks them
        group_source, patients = "", []

    identity = SampleIdentity(
        training=SampleKeys(rows=contents[:0]),
        validation=SampleKeys(rows=contents, groups=id_keys(patients) if group_source else None),
        group_source=group_source,
        has_declared_groups=ColumnMapping(data).is_id(group_source),
    )
    return LoadedSamples.to_predict(identity, contents, labels[labels >= 0], has_ids=True)


def _find_patients(
    source: Path, files: Sequence[str], data: Data | None, options: ImageOptions
) -> tuple[str, list[str]]:
    """Return the column or pattern that names the patients, or "", and each file's patient. Raises OperatorError."""
    if labelled := _find_labelled_data(source, data):
        query = LabelQuery(classes=options.classes, label=options.label or None, group=options.group)
        [listing] = list_dataset(labelled, query)
        if listing.group_column:
            prefix = source.resolve().relative_to(listing.root.resolve())
            by_path = {Path(image.file): image.group for image in listing.images}
            return listing.group_column, [by_path.get(prefix / file) or canonical(file) for file in files]

    if not options.group:
        return "", []
    return options.group, [find_group(source, canonical(file), options.group) for file in files]


def _find_labelled_data(source: Path, data: Data | None) -> Data | None:
    """Return the dataset's directory that contains ``source``, with its table of labels; None if there is none."""
    if data is None or not data.labels:
        return None

    for root, table in ((data.held_out, data.held_out_labels), (data.path, data.labels)):
        if root is not None and source.resolve().is_relative_to(root.resolve()):
            labels = table or data.labels
            return replace(data, path=root, labels=labels, held_out=None, held_out_labels=UNSET)
    return None


def _predict_probabilities(
    task: ImageClassification, network: torch.nn.Module, directory: ImageDirectory, batch_size: int
) -> tuple[NDArray[np.float64], Survey]:
    """Return the probabilities [images, classes] and the images' survey. Raises OperatorError for unusable images."""
    options = task.options
    files = directory.files
    survey = Survey()
    probabilities = np.empty((len(files), task.classes))

    with torch.inference_mode():
        for start in range(0, len(files), batch_size):
            batch = slice(start, start + batch_size)
            images = [survey.read(directory.root / file, options.size, options.bit_depth) for file in files[batch]]
            if survey.errors:  # the rest is only read, to name all unusable images
                continue
            features = torch.from_numpy(np.array(images))
            outputs = network(task.inputs(features))
            probabilities[batch] = torch.softmax(outputs, dim=1).numpy()

    if survey.errors:
        raise OperatorError(survey.error_text)
    return probabilities, survey


def _write_predictions(
    target: Path,
    files: Sequence[str],
    classes: Sequence[str],
    *,
    labels: NDArray[np.int64],
    predicted: NDArray[np.int64],
    probabilities: NDArray[np.float64],
) -> None:
    """Write one row for each file. ``labels`` and ``predicted`` are class indices, and a label of -1 stays empty."""
    label_names = [classes[label] if label >= 0 else None for label in labels]
    predicted_names = np.array(classes)[predicted]
    columns = {"label": pa.array(label_names), "predicted": pa.array(predicted_names)}
    for name, column in zip(classes, probabilities.T, strict=True):
        columns[f"probability_{name}"] = pa.array(column)

    with tempfile.TemporaryDirectory() as scratch:  # ``write_table`` adds columns to a file
        listing = Path(scratch, "files.parquet")
        file_names = [to_text(file) for file in files]
        pyarrow.parquet.write_table(pa.table({"file": file_names}), listing)
        write_table(Table(listing, text_columns=()), target, columns)


def _results(options: ImageOptions, labels: NDArray[np.int64], predicted: NDArray[np.int64]) -> Iterator[str]:
    """Yield the results on the images that have a label."""
    subsets = [("accuracy", labels >= 0, "a label")]
    if len(options.classes) == 2:
        negative_class, positive_class = options.classes
        subsets.append(("sensitivity", labels == 1, positive_class))
        subsets.append(("specificity", labels == 0, negative_class))

    is_correct = predicted == labels
    for metric, mask, subject in subsets:
        if count := mask.sum():
            correct = is_correct[mask].sum()
            percent = 100 * correct / count
            yield escape_unprintable(f"{metric} {percent:.1f} % ({correct} of {count} images with {subject})")
