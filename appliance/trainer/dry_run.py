"""The report of ``p2pfl-node check`` about a task."""

import textwrap

import torch

from appliance.aggregation.serialization import data_size
from appliance.trainer.datasets.sample_datasets import split_indices
from appliance.trainer.task import Task
from appliance.trainer.tensors.nested_tensors import tensors_in
from appliance.trainer.training.shared_tensors import Network


def format_report(
    task: Task, network: Network, fingerprint: str, searched: int, batch: str, *, device: str, warnings: list[str]
) -> str:
    """
    Args:
        searched: the number of training samples that were searched for bad data.
        batch: the result of training one batch.
        warnings: problems of the dry run; empty ones are ignored.
    """
    trainable, total = (
        sum(parameter.numel() for parameter in parameters)
        for parameters in (network.parameters, network.module.parameters())
    )
    model_bytes = data_size(network.layout)
    size = f"{model_bytes / 1e6:.1f} MB" if model_bytes >= 1e5 else f"{model_bytes / 1e3:.0f} kB"
    frozen = f", {total - trainable} frozen" if total > trainable else ""
    rows = describe_task(task, fingerprint)
    if searched < len(task.training):
        rows.append(("", f"only the first {searched} training rows were searched for bad data"))
    if _looks_multi_label(task):
        rows.append(("", "for multi-label metrics, set multi_label = True and classes"))
    rows.append(("model", f"{trainable} trainable parameters{frozen}; {size} per update"))
    if network.local_names:
        named = dict(network.module.named_parameters())
        tensors = network.local_tensors()
        parameters = sum(tensor.numel() for name, tensor in tensors.items() if name in named)
        buffers = sum(tensor.numel() for tensor in tensors.values()) - parameters
        rows.append(("local", f"{parameters} parameters and {buffers} buffer values stay at this site"))
    rows += [("device", device), ("one batch", batch)]
    for warning in filter(None, warnings):
        rows += [("", line) for line in textwrap.wrap(f"WARNING: {warning}", 66, break_long_words=False)]
    return format_rows(rows)


def describe_task(task: Task, fingerprint: str) -> list[tuple[str, str]]:
    kind = f"{task.classes} {'labels' if task.multi_label else 'classes'}" if task.classes else "no classification"
    return [
        ("task", f"{fingerprint}, {kind}"),
        ("data", f"{len(task.training)} training rows, {len(task.held_out)} validation rows"),
    ]


def format_rows(rows: list[tuple[str, str]]) -> str:
    return "\n".join(f"  {heading:12}{text}" for heading, text in rows)


def _looks_multi_label(task: Task) -> bool:
    if task.classes:
        return False
    samples = task.held_out.batches(split_indices(torch.arange(min(len(task.held_out), 16)), 1))
    targets = [tensor for _, target in samples for tensor in tensors_in(target)]
    is_binary = all(each.ndim == 2 and each.shape[1] > 1 and ((each == 0) | (each == 1)).all() for each in targets)
    return is_binary and any(each.sum() > 1 for each in targets)
