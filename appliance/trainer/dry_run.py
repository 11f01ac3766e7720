"""The report of ``p2pfl-node check`` about a task."""

import textwrap

import torch

from appliance.aggregation.serialization import data_size
from appliance.tensors.nested_tensors import tensors_in
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.datasets.sample_datasets import split_indices
from appliance.trainer.task import Task
from appliance.trainer.training.shared_tensors import Network

_TEXT_WIDTH = 66
_INSPECTED_TARGETS = 16
"""The number of validation samples whose targets show whether a task looks like multi-label classification."""


def format_report(
    task: Task,
    network: Network,
    fingerprint: str,
    searched: int,
    batch: str,
    *,
    losses: str,
    device: str,
    warnings: list[str],
) -> str:
    """Return the report on a task, its network and its dry run.

    Args:
        searched: the number of training samples that were searched for bad data.
        batch: the result of training one batch.
        losses: the validation loss before and after training; empty if the dry run has not measured both.
        warnings: problems of the dry run; empty ones are ignored.
    """
    rows = describe_task(task, fingerprint)
    samples = count_samples(task.training)
    if samples and not searched:
        rows.append(("", "the training rows were not searched for bad data"))
    elif searched < samples:
        rows.append(("", f"only the first {searched} training rows were searched for bad data"))
    if _looks_multi_label(task):
        rows.append(("", "for multi-label metrics, set multi_label = True and classes"))

    if task.has_own_loop:
        rows.append(("weight", f"{samples}, the size of the training set, which must count samples"))
    rows.append(("model", _describe_model(network)))
    if network.local_names:
        rows.append(("local", _describe_local_layers(network)))
    rows.append(("device", device))
    rows.append(("one batch", batch))
    if losses:
        rows.append(("validation", losses))

    for warning in warnings:
        if warning:
            lines = textwrap.wrap(f"WARNING: {warning}", _TEXT_WIDTH, break_long_words=False)
            rows += [("", line) for line in lines]
    return format_rows(rows)


def _describe_model(network: Network) -> str:
    trainable = sum(parameter.numel() for parameter in network.parameters)
    total = sum(parameter.numel() for parameter in network.module.parameters())
    text = f"{trainable} trainable parameters"
    if total > trainable:
        text += f", {total - trainable} frozen"

    model_bytes = data_size(network.layout)
    if model_bytes >= 1e5:
        size = f"{model_bytes / 1e6:.1f} MB"
    else:
        size = f"{model_bytes / 1e3:.0f} kB"
    return f"{text}; {size} per update"


def _describe_local_layers(network: Network) -> str:
    parameter_names = {name for name, _ in network.module.named_parameters()}
    parameters = 0
    buffer_values = 0
    for name, tensor in network.local_tensors().items():
        if name in parameter_names:
            parameters += tensor.numel()
        else:
            buffer_values += tensor.numel()
    return f"{parameters} parameters and {buffer_values} buffer values stay at this site"


def describe_task(task: Task, fingerprint: str) -> list[tuple[str, str]]:
    """Return the report's rows on the task and its data, as (heading, text)."""
    if not task.classes:
        kind = "no classification"
    elif task.multi_label:
        kind = f"{task.classes} labels"
    else:
        kind = f"{task.classes} classes"

    return [
        ("task", f"{fingerprint}, {kind}"),
        ("data", f"{count_samples(task.training)} training rows, {len(task.held_out)} validation rows"),
    ]


def format_rows(rows: list[tuple[str, str]]) -> str:
    return "\n".join(f"  {heading:12}{text}" for heading, text in rows)


def _looks_multi_label(task: Task) -> bool:
    """Return whether a task without ``classes`` has targets of 0 and 1, with several ones for some sample."""
    if task.classes:
        return False

    count = min(len(task.held_out), _INSPECTED_TARGETS)
    single_indices = split_indices(torch.arange(count), size=1)
    targets = []
    for _, sample_targets in task.held_out.batches(single_indices):
        targets += tensors_in(sample_targets)

    is_binary = all(_has_binary_columns(target) for target in targets)
    return is_binary and any(target.sum() > 1 for target in targets)


def _has_binary_columns(target: torch.Tensor) -> bool:
    """Return whether a tensor is a matrix of several columns that hold only 0 and 1."""
    if target.ndim != 2 or target.shape[1] <= 1:
        return False
    is_binary = (target == 0) | (target == 1)
    return bool(is_binary.all())
