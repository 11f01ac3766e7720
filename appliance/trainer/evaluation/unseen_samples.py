"""Selects the samples that did not train a model, for an evaluation or a prediction."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from appliance.protocol.study import Study
from appliance.tables.report_lines import warning_line
from appliance.trainer.datasets.plain_datasets import wrap_datasets
from appliance.trainer.datasets.rearrangement import can_join
from appliance.trainer.evaluation.loaded_samples import LoadedSamples, for_validation_only
from appliance.trainer.evaluation.sample_records import Record
from appliance.trainer.evaluation.side_rules import Comparison, compare_with_records
from appliance.trainer.task import Task

UNIDENTIFIED_REASON = "the task's samples can't be identified, because its sample_ids gives none"
_ONLY_VALIDATION_REASON = "the task offers only its validation set; see with_all_rows_held_out"
FindTrained = Callable[[LoadedSamples], Comparison]
"""``SampleHistory.find_trained`` for one study and one table or directory."""


def find_task_obstacle(study: Study, task: Task, samples: LoadedSamples | None, records: Sequence[Record]) -> str:
    """Return why a task can only evaluate its validation set, or ""."""
    if not can_evaluate_training_set(study, task, samples):
        offered = wrap_datasets(task.with_all_rows_held_out())
        if offered is task and len(task.training):
            return _ONLY_VALIDATION_REASON
        if samples is not None:
            samples = for_validation_only(samples, offered)

    if samples is None and any(record.training for record in records):
        return UNIDENTIFIED_REASON
    return ""


def can_evaluate_training_set(study: Study, task: Task, samples: LoadedSamples | None) -> bool:
    """Return whether training samples can be evaluated as they are. A plug-in may have resampled them."""
    return samples is not None and study.task.is_built_in and can_join(task.training, task.held_out)


def find_unseen(
    samples: LoadedSamples, records: Sequence[Record] = (), sources: frozenset[str] = frozenset()
) -> Comparison:
    """Return a comparison whose untrained samples may all be evaluated. ``records`` are newest first."""
    comparison = compare_with_records(samples, records, sources)
    if comparison.obstacle:
        return replace(comparison, untrained=np.zeros_like(comparison.untrained))
    return replace(comparison, untrained=comparison.untrained & samples.whole_groups(~comparison.trained))


def leave_out_trained(labels: NDArray[np.int64], comparison: Comparison, noun: str) -> Iterator[str]:
    """Set the labels to -1 that must not count in a prediction's results, and yield what their reader must know.

    ``comparison`` covers the samples that have a label.
    """
    if comparison.trained.all():
        yield warning_line(f"all labeled {noun} or their groups trained the model, so these results are too optimistic")
        return

    left_out = np.flatnonzero(labels >= 0)[~comparison.untrained]
    labels[left_out] = -1
    if not comparison.untrained.any():
        reason = comparison.obstacle or f"all labeled {noun} may have trained the model"
        yield warning_line(
            f"the labels are not compared with the predictions: {reason}. "
            f"For metrics, predict a file with only new {noun}"
        )
        return

    if comparison.doubt:
        yield warning_line(f"these results may include {noun} that trained the model: {comparison.doubt}")
    if len(left_out):
        verb = "trained" if len(left_out) == comparison.trained.sum() else "may have trained"
        yield f"without the {len(left_out)} {noun} that {verb} the model,"
