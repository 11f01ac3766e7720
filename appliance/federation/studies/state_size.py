"""Bounds the replicated state, by thinning lineages.

Nodes compare their snapshots, so nothing here depends on a node's configuration. A study's *retention limit* is the
largest value of ``models.keep``, ``models.hourly`` and ``models.daily`` that its lineage supports. It starts at the
largest value that the settings allow, and is lowered only while all studies together would not fit in a snapshot.
"""

from collections.abc import Callable, Collection

from appliance.federation.studies.state import StudyState
from appliance.protocol.settings import Models

THINNING_INTERVAL_ROUNDS = 500
TARGET_STATE_BYTES = 26 * 2**20
"""Below the limit of a snapshot, ``MAX_STATE_BYTES``, by more than the state grows between two thinnings."""
MIN_RETENTION_LIMIT = 30
"""No retention limit is lowered below this value, which covers the default settings."""


def thin_studies(studies: Collection[StudyState], measure: Callable[[], int]) -> bool:
    """Thin the lineages, and return whether the state fits. ``measure`` returns its current size in bytes."""
    for state in studies:
        if len(state.lineage.models) > state.retention_limit and not state.lineage.is_freshly_thinned:
            state.thin()
    if measure() <= TARGET_STATE_BYTES:
        return True

    for state in studies:
        state.thin()  # also drops details that a short or finished study still has

    size = measure()
    while size > TARGET_STATE_BYTES:
        longest = max((_effective_limit(state) for state in studies), default=0)
        if longest <= MIN_RETENTION_LIMIT:
            return False

        # The limit shrinks in proportion to the excess size, and by at least an eighth.
        proportional_limit = longest * TARGET_STATE_BYTES // size
        limit = min(longest * 7 // 8, proportional_limit)
        limit = max(MIN_RETENTION_LIMIT, limit)

        for state in studies:
            if _effective_limit(state) > limit:
                state.retention_limit = limit
                state.thin()
        size = measure()
    return True


def _effective_limit(state: StudyState) -> int:
    """Return a study's retention limit, or the length of its lineage if that is smaller."""
    return min(state.retention_limit, len(state.lineage.models))


def describe_unmet_retention(state: StudyState, policy: Models) -> str:
    """Return a note if a study's lineage can't support a node's retention policy; otherwise an empty string."""
    name = state.study.name
    limit = state.retention_limit

    settings = {"models.keep": policy.keep, "models.hourly": policy.hourly, "models.daily": policy.daily}
    unmet_keys = [key for key, value in settings.items() if value > limit]
    if not unmet_keys:
        return ""

    keys = " and ".join(unmet_keys)
    return (
        f"For {name}, {keys} can't exceed {limit:,}, because the studies' lineages fill a snapshot. "
        "Export the models that you need, and delete studies that nobody needs."
    )
