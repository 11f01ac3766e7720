"""The privacy unit: what a study's epsilon protects at a site. Neighbouring datasets differ by one unit."""

from collections.abc import Mapping
from typing import Literal

from appliance.common.ids import NodeName
from appliance.protocol.settings import IMAGE_TASK, Data, ScriptUnit
from appliance.protocol.study import Study

PrivacyUnit = Literal["person"] | ScriptUnit

UnitsBySite = dict[NodeName, tuple[PrivacyUnit, ...]]
"""The different units of a model's studies at each site, in the order of the studies."""

_TASKS_WITH_PERSONS = ("tabular", IMAGE_TASK)


def find_script_unit(data: Data) -> PrivacyUnit | None:
    """Return the unit whose records a script gets together; None if the site has declared none."""
    if data.id:
        return "person"
    if data.privacy_unit:
        return data.privacy_unit
    if data.id is False and data.source == "table":
        return "row"
    if data.id is False and data.source == "images":
        return "file"
    return None


def find_task_unit(study: Study, data: Data) -> PrivacyUnit:
    """Return the unit of a task. Nothing shows to which person the samples of a custom task belong."""
    knows_persons = study.task.is_built_in and study.task.name in _TASKS_WITH_PERSONS
    if data.id and knows_persons:
        return "person"
    return "row"


def find_unit(study: Study, data: Data) -> PrivacyUnit | None:
    """Return the unit with which a private study would begin on a dataset; None if a script lacks a declaration."""
    if study.is_private_script:
        return find_script_unit(data)
    return find_task_unit(study, data)


def describe_units(units: Mapping[NodeName, tuple[PrivacyUnit, ...]]) -> str:
    """Return whom an epsilon protects, such as "for each person at a, b; for each row at c"."""
    sites_by_units: dict[tuple[PrivacyUnit, ...], list[NodeName]] = {}
    for site in sorted(units):
        sites_by_units.setdefault(units[site], []).append(site)

    parts = []
    for (first, *later), sites in sites_by_units.items():
        text = f"for each {first}"
        if later:  # a person's epsilon does not hold for a single row either, since removing one replaces the person
            text = f"for no single unit ({', then '.join([first, *later])})"
        if len(sites_by_units) > 1:
            text += f" at {', '.join(sites)}"
        parts.append(text)
    return "; ".join(parts)
