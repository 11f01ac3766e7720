"""Analysis, the kind of study in which the sites compute statistics from sums (``appliance.analysis``)."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec import UNSET

from appliance.protocol.study_kinds.kind import TRUSTED_SITES_HINT, StudyKind
from appliance.protocol.transcript import Transcript

if TYPE_CHECKING:
    from appliance.protocol.study import InitialModel, Study

_ANALYSIS_KEYS = {
    "rounds.deadline_s",
    "rounds.grace_s",
    "rounds.interval_s",
    "privacy.exchange",
    "privacy.trusted_sites",
    "privacy.colluding",
    "privacy.sites",
}
"""The keys outside ``task`` that affect an analysis."""


def _find_errors(study: "Study") -> Iterator[str]:
    privacy = study.privacy
    if privacy.exchange != "sum":
        yield 'privacy.exchange: an analysis needs secure aggregation; set exchange = "sum" under [privacy]'
    if privacy.epsilon is not None:
        yield "privacy.epsilon: is not available in an analysis, where noise would invalidate the standard errors"
    defaults = type(study)(study.name)
    unused = [key for key in ("initial", "trial") if getattr(study, key) != getattr(defaults, key)]
    for name in ("training", "aggregation", "delivery", "rounds", "privacy"):
        section, default = getattr(study, name), getattr(defaults, name)
        unused += [
            f"{name}.{key}" for key in section.__struct_fields__ if getattr(section, key) != getattr(default, key)
        ]
    for key in unused:
        if key not in _ANALYSIS_KEYS:
            yield f"{key}: has no effect on an analysis; remove this key"
    if privacy.sites is not UNSET:
        if len(set(privacy.sites)) < len(privacy.sites):
            yield "privacy.sites: names a site twice"
        if len(privacy.sites) < privacy.min_updates:
            yield f"privacy.sites: must name {privacy.min_updates} sites or more{TRUSTED_SITES_HINT}"


def _find_initial_error(study: "Study", initial: "InitialModel") -> str:
    # Totals that the starting site has made up could make the other sites sum cells with too few rows.
    return "" if initial.digest == Transcript(study.digest).digest else "an analysis must begin without totals"


ANALYSIS = StudyKind(
    name="analysis",
    protocol=2,
    has_model=False,
    needs_all_sites=True,
    runs_between_rounds=True,
    verb="run",
    version_noun="sum",
    find_errors=_find_errors,
    find_initial_error=_find_initial_error,
)
