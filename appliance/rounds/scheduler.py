"""Study scheduling on the leader, automatic approval of studies, and prefetching of initial models."""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Set

from appliance.common.ids import Digest, Monotonic, NodeName, Round, StudyName
from appliance.protocol.requests import (
    AcceptProtocol,
    AddMember,
    AuthorizeRollback,
    CommittedChange,
    Promote,
    RemoveMember,
    SetApproval,
    SetStudyState,
    StartStudy,
)
from appliance.rounds.actions import SubmitRequest
from appliance.rounds.plan import RoundPlan
from appliance.rounds.studies import Studies, StudyState
from appliance.rounds.timing import Backoff, TransferTimeEstimate

PUT_OFF_S = 60.0
"""The time for which a stalled study is deferred in favour of others."""
AHEAD_S = 20.0
"""A node prefetches once per round, and again at this interval during a long round.

The leader limits the number of models that it sends to each member per round.
"""


class StudyScheduler:
    """Chooses the study to train. The choice is local to the leader and is not committed.

    Attributes:
        members: the voting members.
    """

    def __init__(self, members: Collection[NodeName]) -> None:
        self.members = members
        self._put_off: dict[StudyName, Monotonic] = {}

    def needed(self, state: StudyState) -> int:
        """Return the number of sites that a study needs."""
        return state.study.updates_needed(len(self.members))

    def agenda(self, studies: Studies, present: RoundPlan | None, now: Monotonic) -> RoundPlan | None:
        """Return the plan for the first study in the queue that enough sites have approved.

        ``current`` is the leader's current plan. Its study keeps priority until it is deferred, and also if all
        studies are deferred.
        """

        def rank(state: StudyState) -> tuple[bool, bool]:
            name = state.study.name
            return self._put_off.get(name, now) > now, present is None or present.study.name != name

        # No other sum can be committed until a committed one has ended its round, even if its study was paused.
        masked = studies.locked
        if masked is not None and self._put_off.get(masked.study, now) <= now:
            return studies.agenda(studies.by_name[masked.study])
        able = self.able(studies)
        return studies.agenda(min(able, key=rank)) if able else None

    def able(self, studies: Studies) -> list[StudyState]:
        """Return the open studies that enough sites have approved, in queue order."""
        return [state for state in studies.waiting() if len(state.approving(self.members)) >= self.needed(state)]

    def put_off(self, name: StudyName, now: Monotonic) -> None:
        """Defer a stalled study, so that others train first."""
        self._put_off[name] = Monotonic(now + PUT_OFF_S)


class AutoApprover:
    """Approves every study on behalf of a site with ``studies.accept = "all"``."""

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._retry = Backoff(first_s=1.0, most_s=10.0)

    def ask(self, studies: Studies, now: Monotonic) -> list[SubmitRequest]:
        """Return the request for the first missing approval, if an attempt is due."""
        for state in studies.waiting():
            if self._node not in state.sites:
                if not self._retry.takes(state.digest, now):
                    return []
                # A deterministic id makes retries idempotent.
                request = hashlib.sha256(f"{self._node} {state.digest} {state.at}".encode()).digest()[:16]
                return [SubmitRequest(request, SetApproval(state.study.name, state.digest, approves=True))]
        return []


class ModelPrefetcher:
    """Selects initial models to fetch before their studies start training.

    At first, only the node that starts a study has its initial model. Without a replica, the study could not begin
    while that node is down.
    """

    def __init__(self, transfer: TransferTimeEstimate) -> None:
        self._retry = Backoff(first_s=AHEAD_S, most_s=AHEAD_S, transfer=transfer)
        self._asked: Counter[Digest] = Counter()

    def is_due(self, round_: Round, now: Monotonic) -> bool:
        """Return whether a prefetch is due, and if so, count the attempt."""
        return self._retry.takes(round_, now)

    def next(self, able: Iterable[StudyState], stored: Set[Digest], present: RoundPlan | None) -> StudyState | None:
        """Return a queued study whose initial model is missing on this node.

        Args:
            runnable: the candidates. A study without enough approvals must not use disk space at other sites.
            current: the plan that is running or about to run. Its model is fetched anyway.
        """
        trains = "" if present is None else present.study.name
        to_come = [state for state in able if state.lineage.head is None and state.study.name != trains]
        missing = [state for state in to_come if state.first.digest not in stored]
        if not missing:
            return None
        # Least requested first, then queue order: an unavailable model must not block the others.
        found = min(missing, key=lambda state: self._asked[state.first.digest])
        self._asked[found.first.digest] += 1
        return found


def told(entry: CommittedChange) -> str:  # noqa: PLR0911 - one return per kind of change
    """Return a one-line description of a committed change."""
    match entry.change:
        case StartStudy(study=study):
            return f"{entry.by} starts the study {study.name}"
        case SetApproval(study=name, approves=approves):
            return f"{entry.by} {'approves' if approves else 'refuses'} the study {name}"
        case SetStudyState(study=name, to=to):
            return f"{entry.by} {_DONE[to]} the study {name}"
        case RemoveMember(node, wanted):
            return f"{entry.by} {'asks' if wanted else 'withdraws its request'} to remove {node}"
        case AddMember(node):
            return f"{entry.by} asks to add {node}"
        case Promote():
            return f"{entry.by} asks to become a voter"
        case AuthorizeRollback(version=version):
            return f"{entry.by} asks to roll back to version {version}"
        case AcceptProtocol(protocol):
            return f"{entry.by} accepts protocol {protocol}"


_DONE = {"pause": "pauses", "resume": "resumes", "stop": "stops", "delete": "deletes"}
