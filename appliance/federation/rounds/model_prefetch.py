"""Prefetching of the initial models of upcoming studies."""

from collections import Counter
from collections.abc import Iterable, Set

from appliance.common.ids import Digest, Monotonic, Round
from appliance.common.timing import Backoff, TransferActivity
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state import StudyState

PREFETCH_INTERVAL_S = 20.0
"""The interval between prefetches of initial models during a long round. A node also prefetches once in each round.

The leader limits the number of models that it sends to each member per round.
"""


class ModelPrefetcher:
    """Selects initial models to fetch before their studies start training.

    At first, only the node that starts a study has its initial model. Without a replica, the study could not begin
    while that node is down.
    """

    def __init__(self, transfer: TransferActivity) -> None:
        self._retry = Backoff(initial_s=PREFETCH_INTERVAL_S, max_s=PREFETCH_INTERVAL_S, transfer=transfer)
        self._request_counts: Counter[Digest] = Counter()

    def is_due(self, round_: Round, now: Monotonic) -> bool:
        """Return whether a prefetch is due, and if so, count the attempt."""
        return self._retry.try_attempt(round_, now)

    def select(
        self, runnable: Iterable[StudyState], stored: Set[Digest], current: RoundPlan | None
    ) -> StudyState | None:
        """Return a queued study whose initial model is missing on this node.

        Args:
            runnable: the candidates. A study without enough approvals must not use disk space at other sites.
            current: the plan that is running or about to run. Its model is fetched anyway.
        """
        current_study = "" if current is None else current.study.name
        queued = [state for state in runnable if state.lineage.head is None and state.study.name != current_study]
        missing = [state for state in queued if state.initial.digest not in stored]
        if not missing:
            return None

        # Least requested first, then queue order: an unavailable model must not block the others.
        selected = min(missing, key=lambda state: self._request_counts[state.initial.digest])
        self._request_counts[selected.initial.digest] += 1
        return selected
