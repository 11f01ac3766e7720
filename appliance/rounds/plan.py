"""What the rounds to come are about: a study, and where it stands."""

from dataclasses import dataclass

from appliance.common.ids import Digest, NodeName, Round
from appliance.common.model_metadata import GlobalModel, MaskedSum, Metrics, RoundKind
from appliance.common.study import FirstModel, Study


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """What the aggregator works on. It changes with each commit.

    Attributes:
        first: the model with which the study begins; its commit takes the place of a round.
        head: the study's newest model; None before its first is committed.
        round: the one to come.
        kind: ``judge``: the study is over, and its last model is judged once more.
        maker: the node that made the head, or the first model, and so should have it.
        refused: the sites that have refused a study that only judges: its round waits for all others.
        locked: the sum of the round's updates, which is committed and yet to be opened; None: they are to be collected.
        judged: how good the last model was found to be before, if the study went back to it: nobody judges it again.
        sites: those whose updates were added up on this head before: only theirs may be again. None: nobody's were.
    """

    study: Study
    first: FirstModel
    head: GlobalModel | None
    round: Round
    kind: RoundKind = "train"
    maker: NodeName = ""
    locked: MaskedSum | None = None
    refused: frozenset[NodeName] = frozenset()
    judged: Metrics | None = None
    sites: tuple[NodeName, ...] | None = None

    @property
    def base(self) -> Digest:
        """The model whose bytes the next round needs."""
        return self.first.digest if self.head is None else self.head.digest

    @property
    def needs(self) -> tuple[Digest, ...]:
        """The models and sums that the leader needs to go on."""
        return (self.base,) if self.locked is None else (self.base, self.locked.digest)

    @property
    def is_summed(self) -> bool:
        """Whether nobody may see a single update."""
        return self.study.privacy.exchange == "sum"
