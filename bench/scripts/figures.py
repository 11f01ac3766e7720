"""Summarizes the results of ``simulate --json``. A run is the list of its sites' results."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

Run = Sequence[Mapping[str, Any]]


def mean_loss(run: Run, model: str) -> float:
    """Return a model's loss over all validation samples, such as that of ``"alone"`` or ``"global"``."""
    losses = [site[model]["loss"] for site in run]
    samples = [site[model]["samples"] for site in run]
    return statistics.fmean(losses, samples)


def count_worse_sites(runs: Sequence[Run], model: str, baselines: Sequence[Run]) -> int:
    """Count the sites whose loss is above their loss alone by more than that difference's deviation over the seeds."""
    count = 0
    for site in range(len(runs[0])):
        pairs = zip(runs, baselines, strict=True)
        differences = [run[site][model]["loss"] - baseline[site]["alone"]["loss"] for run, baseline in pairs]
        if statistics.fmean(differences) > statistics.stdev(differences):
            count += 1
    return count


def summarize(runs: Sequence[Run], baselines: Sequence[Run], pooled: Sequence[float]) -> dict[str, list[float]]:
    """Return a variant's figures. For each seed, it needs its run, a run with ``--alone``, and the pooled loss."""
    figures = {}
    for model in ("alone", "global", "personalized"):
        if runs[0][0][model] is None:
            continue
        losses = [mean_loss(run, model) for run in runs]
        figures[model] = losses
        if model != "alone":
            figures[f"{model} gap"] = [loss - baseline for loss, baseline in zip(losses, pooled, strict=True)]
            figures[f"{model} worse"] = [count_worse_sites(runs, model, baselines)]
    return figures
