"""A dataset's privacy budget (``[data.NAME] epsilon``), and the studies that it excludes whatever has been spent.

The budget belongs to the files. Datasets with a file in common share it, under the smallest of their limits.
"""

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import DataName
from appliance.config.config import Config
from appliance.consent.approvals import Approvals
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.system.file_identity import FileSet
from appliance.task_types.registry import task_type

LIMIT_DELTA = 1e-5
"""The delta at which a dataset's budget is counted. A study's own delta is chosen by another member."""
_SHARING_VARIABLE = "P2PFL_SHARED_BUDGET"
"""Names the datasets that share a budget, for a confined process, which can't see the links in other datasets."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """The limit that applies to a dataset.

    Attributes:
        set_by: the dataset whose ``epsilon`` sets the limit.
        names: the dataset itself, followed by the other datasets that share the limit.
    """

    epsilon: float
    set_by: DataName
    names: tuple[DataName, ...]

    @property
    def key(self) -> str:
        return f"[data.{self.set_by}] epsilon"


def data_paths(data: Data) -> list[Path]:
    """Return the files and directories that a dataset reads."""
    paths = data.paths
    if data.source == "mnist" and data.path is not None:
        paths = [data.path / "MNIST"]
    paths += data.link_targets

    if data.node_config is not UNSET:
        for value in data.node_config.values():
            text = str(value).removeprefix("file://")
            # A relative path starts in the program's own directory, and a lone slash is a separator.
            is_absolute_path = text.startswith("/") and text.strip("/") != ""
            if is_absolute_path and "\0" not in text:
                paths.append(Path(text))
    return paths


def find_budget(name: DataName, datasets: Mapping[DataName, Data], *, lists_directories: bool = True) -> Budget | None:
    """Return a dataset's effective budget, or None if it has none. Only links that the caller can see count."""
    limits = {dataset: data.epsilon for dataset, data in datasets.items() if data.epsilon is not None}
    if name not in datasets or not limits:
        return None

    files = FileSet(data_paths(datasets[name]), lists_directories=lists_directories)
    known = json.loads(os.environ.get(_SHARING_VARIABLE, "{}")).get(name, [])
    names = [name]
    for other, data in datasets.items():
        if other == name:
            continue
        other_files = FileSet(data_paths(data), lists_directories=lists_directories)
        if other in known or files.overlaps(other_files):
            names.append(other)

    limited = [dataset for dataset in names if dataset in limits]
    if not limited:
        return None
    strictest = min(limited, key=lambda dataset: limits[dataset])
    return Budget(epsilon=limits[strictest], set_by=strictest, names=tuple(names))


def sharing_variables(name: DataName, datasets: Mapping[DataName, Data]) -> dict[str, str]:
    """Return the environment variables with which a confined process finds the same budget as this process."""
    budget = find_budget(name, datasets)
    if budget is None:
        return {}
    return {_SHARING_VARIABLE: json.dumps({name: budget.names})}


def find_limited_datasets(datasets: Mapping[DataName, Data]) -> frozenset[DataName]:
    """Return the datasets that have a budget, or share one."""
    limited = set()
    for name, data in datasets.items():
        if data.epsilon is not None or find_budget(name, datasets, lists_directories=False):
            limited.add(name)
    return frozenset(limited)


def describe_exemption(study: Study, datasets: Mapping[DataName, Data], *, lists_directories: bool = True) -> str:
    """Return the warning for a study that only another dataset's budget excludes; empty for any other study.

    Clusters that releases up to 0.4 stored have such studies, which could neither continue nor end otherwise. The
    caller must check that the stored approval predates 0.5.
    """
    name = study.task.data
    budget = find_budget(name, datasets, lists_directories=lists_directories)
    if budget is None:
        return ""

    own_conflict = find_budget_conflict(study, {name: datasets[name]}, lists_directories=False)
    if own_conflict:
        return ""
    shared_conflict = find_budget_conflict(study, datasets, lists_directories=lists_directories)
    if not shared_conflict:
        return ""

    return (
        f"the study {study.name} was approved before release 0.5; if it has begun here, it continues outside the "
        f"privacy budget of its files ({budget.key}); to leave it, run p2pfl-node study refuse {study.name}"
    )


def find_budget_conflict(study: Study, datasets: Mapping[DataName, Data], *, lists_directories: bool = True) -> str:
    """Return why the budget of the study's dataset excludes the study; empty if it does not."""
    name = study.task.data
    budget = find_budget(name, datasets, lists_directories=lists_directories)
    if budget is None:
        return ""

    privacy = study.privacy
    limit = budget.epsilon
    key = f"{budget.key} in node.toml"
    if budget.set_by != name:
        key += ", for the same files"

    if not study.kind.has_model:
        return (
            f"the data {name} has a privacy budget ({key}), and the exact sums of an analysis fit no budget; refuse "
            f"the study {study.name}, or remove that key"
        )
    if privacy.epsilon is None:
        return (
            f"the study {study.name} has no privacy budget, but this site requires one for the data {name} ({key}): "
            "add privacy.epsilon to the study"
        )

    if study.is_private_script:
        return ""

    # No ledger stops another program at the limit, so the whole study must fit.
    exceeds_limit = privacy.epsilon > limit or privacy.delta > LIMIT_DELTA
    if task_type(study.task).runs_program and exceeds_limit:
        return (
            f"the study {study.name} lets a script report epsilon {privacy.epsilon:g} at delta {privacy.delta:g}, but "
            f"this site allows {limit:g} at {LIMIT_DELTA:g} ({key}): lower privacy.epsilon or privacy.delta"
        )
    return ""


def config_for_study(file: Path, config: Config, study: Study) -> Config:
    """Return the configuration for a study. It omits the other datasets if the study is exempt from their budgets."""
    approvals = Approvals.of_node(file, config.studies)
    if approvals.predates_shared_budgets(study) and describe_exemption(study, config.data):
        return replace(config, data={study.task.data: config.data[study.task.data]})
    return config
