"""Which studies a dataset's privacy budget (``[data.NAME] epsilon``) excludes, whatever has been spent."""

from collections.abc import Mapping

from appliance.common.ids import DataName
from appliance.protocol.settings import Data
from appliance.protocol.study import Study

LIMIT_DELTA = 1e-5
"""The delta at which a dataset's budget is counted. A study's own delta is chosen by another member."""


def find_budget_conflict(study: Study, datasets: Mapping[DataName, Data]) -> str:
    """Return why the budget of the study's dataset excludes the study; empty if it does not."""
    name, privacy = study.task.data, study.privacy
    limit = datasets[name].epsilon if name in datasets else None
    if limit is None:
        return ""
    key = f"[data.{name}] epsilon in node.toml"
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
    # No ledger stops a script at the limit, so the whole study must fit.
    if study.task.is_script and (privacy.epsilon > limit or privacy.delta > LIMIT_DELTA):
        return (
            f"the study {study.name} lets a script spend epsilon {privacy.epsilon:g} at delta {privacy.delta:g}, but "
            f"this site allows {limit:g} at {LIMIT_DELTA:g} ({key}): lower privacy.epsilon or privacy.delta"
        )
    return ""
