"""What the members have said of a round: who takes part, who can't, and who has finished."""

from dataclasses import dataclass, field

from appliance.rounds.agenda import RoundPlan
from appliance.words.ids import Monotonic, NodeName, Round
from appliance.words.messages import Participation, UpdateReady
from appliance.words.sites import Absence


@dataclass(slots=True)
class Attendance:
    """How the members stand in a round.

    Attributes:
        agenda: what the round is about.
        missed: how many deadlines this round has reached below its quorum.
        heard: nodes that said whether they can take part.
        absent: those that can't, and why.
        finished: nodes that said that their update is finished; this doesn't tell which update is whose.
        epsilon: how much the study has told of a site's rows: the largest that a site reports.
    """

    agenda: RoundPlan
    opened_at: Monotonic
    deadline: Monotonic
    missed: int = 0
    heard: set[NodeName] = field(default_factory=set)
    absent: dict[NodeName, Absence] = field(default_factory=dict)
    finished: set[NodeName] = field(default_factory=set)
    epsilon: float = 0.0

    @property
    def round(self) -> Round:
        """Its number."""
        return self.agenda.round

    def hear(self, member: NodeName, message: Participation | UpdateReady) -> None:
        """Take in how a member stands in this round."""
        match message:
            case Participation(absence=why):
                self.heard.add(member)
                self.absent.pop(member, None)
                self.absent |= {member: why} if why else {}
            case UpdateReady(epsilon=epsilon):
                self.finished.add(member)
                # No correct site exceeds the budget, and a committed sum has the epsilon of its cohort.
                if self.agenda.locked is None:
                    self.epsilon = max(self.epsilon, min(epsilon, self.agenda.study.privacy.epsilon or 0.0))
