"""Whose turn it is: which study the leader trains, and what a site decides by its policy."""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Set

from appliance.rounds.actions import Ask
from appliance.rounds.agenda import Agenda
from appliance.rounds.retry import Retry
from appliance.rounds.studies import Studies, StudyState
from appliance.rounds.transfer import Transfer
from appliance.words.ids import Digest, Monotonic, NodeName, Round, StudyName
from appliance.words.requests import (
    AcceptProtocol,
    AddMember,
    AuthorizeRollback,
    Committed,
    Decide,
    Promote,
    RemoveMember,
    StartStudy,
    Steer,
)

PUT_OFF_S = 60.0
"""A study that can't go on is tried again after this time, if another one trains meanwhile."""
AHEAD_S = 20.0
"""A node asks for a model that nobody needs yet once in each round, and again after this time in a long one.

The leader sends a member only few models in each round.
"""


class StudyTurns:
    """The leader's choice. Nothing of it is committed: the next leader chooses anew.

    Attributes:
        members: the nodes that vote.
    """

    def __init__(self, members: Collection[NodeName]) -> None:
        self.members = members
        self._put_off: dict[StudyName, Monotonic] = {}

    def needed(self, state: StudyState) -> int:
        """Return how many sites a study needs."""
        return state.study.updates_needed(len(self.members))

    def agenda(self, studies: Studies, present: Agenda | None, now: Monotonic) -> Agenda | None:
        """Return what is to be trained: the first study in the queue that enough sites have approved.

        ``present``: what this leader works on. It goes on with that study as long as it can; and if all of them are put
        off, it goes on trying.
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
        """Return the open studies that enough sites have approved, in the order of their turns."""
        return [state for state in studies.waiting() if len(state.approving(self.members)) >= self.needed(state)]

    def put_off(self, name: StudyName, now: Monotonic) -> None:
        """A study can't go on: let the others train first."""
        self._put_off[name] = Monotonic(now + PUT_OFF_S)


class Accepting:
    """Approves every study in the name of a site whose policy says so."""

    def __init__(self, node: NodeName) -> None:
        self._node = node
        self._retry = Retry(first_s=1.0, most_s=10.0)

    def ask(self, studies: Studies, now: Monotonic) -> list[Ask]:
        """Return the approval that is missing, if it is time to ask for it."""
        for state in studies.waiting():
            if self._node not in state.sites:
                if not self._retry.takes(state.digest, now):
                    return []
                # The same id for each try, so that the approval is committed once.
                request = hashlib.sha256(f"{self._node} {state.digest} {state.at}".encode()).digest()[:16]
                return [Ask(request, Decide(state.study.name, state.digest, approves=True))]
        return []


class Ahead:
    """Says which models to get before their turn.

    Only the node that starts a study has its first model. Without a copy, the study could not begin while that node is
    down.
    """

    def __init__(self, transfer: Transfer) -> None:
        self._retry = Retry(first_s=AHEAD_S, most_s=AHEAD_S, transfer=transfer)
        self._asked: Counter[Digest] = Counter()

    def is_due(self, round_: Round, now: Monotonic) -> bool:
        """Tell whether to look for such a model now, and count that."""
        return self._retry.takes(round_, now)

    def next(self, able: Iterable[StudyState], stored: Set[Digest], present: Agenda | None) -> StudyState | None:
        """Return a study whose first model is not here yet.

        Args:
            able: only these: a study that few sites want takes no space on the others.
            present: what trains now, or will at once. Its model comes anyway.
        """
        trains = "" if present is None else present.study.name
        to_come = [state for state in able if state.lineage.head is None and state.study.name != trains]
        missing = [state for state in to_come if state.first.digest not in stored]
        if not missing:
            return None
        # The next one in the queue first; but one that nobody sends must not hold up the others.
        found = min(missing, key=lambda state: self._asked[state.first.digest])
        self._asked[found.first.digest] += 1
        return found


def told(entry: Committed) -> str:  # noqa: PLR0911 - one for each kind
    """Say in one line what was committed."""
    match entry.change:
        case StartStudy(study=study):
            return f"{entry.by} starts the study {study.name}"
        case Decide(study=name, approves=approves):
            return f"{entry.by} {'approves' if approves else 'refuses'} the study {name}"
        case Steer(study=name, to=to):
            return f"{entry.by} has the study {name} {_DONE[to]}"
        case RemoveMember(node, wanted):
            return f"{entry.by} {'wants' if wanted else 'no longer wants'} {node} to leave"
        case AddMember(node):
            return f"{entry.by} asks to add {node}"
        case Promote():
            return f"{entry.by} asks to become a voter"
        case AuthorizeRollback(version=version):
            return f"{entry.by} asks to roll back to version {version}"
        case AcceptProtocol(protocol):
            return f"{entry.by} accepts protocol {protocol}"


_DONE = {"pause": "pause", "resume": "go on", "stop": "end", "delete": "deleted"}
