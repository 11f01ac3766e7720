"""Bounds the replicated state under protocol 2, by thinning lineages.

Nodes compare their snapshots, so nothing here depends on a node's configuration. A study's *retention limit* is the
largest value of ``models.keep``, ``models.hourly`` and ``models.daily`` that its lineage supports. It starts at the
largest value that the settings allow, and is lowered only while all studies together would not fit in a snapshot.
"""

from collections.abc import Callable, Collection

from appliance.federation.studies import lineage
from appliance.federation.studies.state import StudyState
from appliance.protocol.settings import Models

THINNING_INTERVAL_ROUNDS = 500
TARGET_STATE_BYTES = 26 * 2**20
"""Below the limit of a snapshot, ``MAX_STATE_BYTES``, by more than the state grows between two thinnings."""
MIN_RETENTION_LIMIT = 30
"""Covers the default settings."""


def thin_studies(studies: Collection[StudyState], measure: Callable[[], int]) -> bool:
    """Thin the lineages, and return whether the state fits. ``measure`` returns its current size in bytes."""
    for state in studies:
        if len(state.lineage.models) > state.retention_limit and not state.lineage.is_freshly_thinned:
            state.thin()
    if measure() <= TARGET_STATE_BYTES:
        return True
    for state in studies:
        state.thin()  # also drops details that a short or finished study still has
    while (size := measure()) > TARGET_STATE_BYTES:
        longest = max((min(state.retention_limit, len(state.lineage.models)) for state in studies), default=0)
        if longest <= MIN_RETENTION_LIMIT:
            return False
        limit = max(MIN_RETENTION_LIMIT, min(longest * 7 // 8, longest * TARGET_STATE_BYTES // size))
        for state in studies:
            if min(state.retention_limit, len(state.lineage.models)) > limit:
                state.retention_limit = limit
                state.thin()
    return True


def describe_unmet_retention(state: StudyState, policy: Models, *, is_thinned: bool) -> str:
    """Return a note if a study's lineage can't support a node's retention policy; otherwise an empty string."""
    name, limit = state.study.name, state.retention_limit
    if not is_thinned:
        if len(state.lineage.models) < lineage.RETAINED_ENTRIES // 2 or state.state == "finished":
            return ""
        return (
            f"Protocol 1 keeps only the last {lineage.RETAINED_ENTRIES:,} versions of {name}, and deletes older "
            "models, even the best one. To keep them, run p2pfl-node member finalize."
        )
    keys = [f"models.{key}" for key in ("keep", "hourly", "daily") if getattr(policy, key) > limit]
    if not keys:
        return ""
    return (
        f"For {name}, {' and '.join(keys)} can't exceed {limit:,}, because the studies' lineages fill a snapshot. "
        "Export the models that you need, and delete studies that nobody needs."
    )
