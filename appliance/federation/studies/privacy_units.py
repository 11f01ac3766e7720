"""Finds what the epsilon of a study, and of its models, protects at each site.

The units of an initial model enter the replicated state when a study starts, so other rules need a new protocol.
"""

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import NodeName, StudyName
from appliance.federation.studies.ancestry import may_have_selected, may_have_trained
from appliance.federation.studies.state import Origin, StudyState
from appliance.protocol.privacy_unit import PrivacyUnit, UnitsBySite


def own_units(state: StudyState) -> dict[NodeName, PrivacyUnit]:
    """Return the unit of each site that has contributed to a study. One other than a row is reported beforehand."""
    if state.study.privacy.epsilon is None:
        return {}

    units = {}
    for site in sorted(state.approvals):
        unit = state.progress.data.state_of(site).privacy_unit
        if unit != "row" or may_have_trained(state, site) or may_have_selected(state, site):
            units[site] = unit
    return units


def model_units(state: StudyState, origin: Origin) -> UnitsBySite:
    """Return the units of a study's models, with those of the earlier studies."""
    units = dict(origin.guarantee.units or {})
    if origin.guarantee.epsilon and origin.guarantee.units is UNSET:  # stored before 0.9
        units = dict.fromkeys(sorted(state.approvals), ("row",))
    if state.study.is_evaluation_only:
        return units

    for site, unit in own_units(state).items():
        earlier = units.get(site, ())
        if unit not in earlier:
            units[site] = (*earlier, unit)
    return units


def with_source_units(
    origin: Origin, studies: Mapping[StudyName, StudyState], origins: Mapping[StudyName, Origin]
) -> Origin:
    """Return a starting study's origin with the units of its source, which may be deleted later."""
    if origin.study is None or not origin.guarantee.epsilon:
        return origin
    units = model_units(studies[origin.study], origins[origin.study])
    return replace(origin, guarantee=replace(origin.guarantee, units=units))
