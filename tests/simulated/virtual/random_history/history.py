"""What one history has done so far, from which follows what the cluster owes it."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from msgspec import UNSET, UnsetType

from appliance.common.ids import NodeName, StudyName
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.random_history.result_forger import ResultForger
from tests.simulated.virtual.table_studies import leading_core, states


class NoTargetError(Exception):
    """An action has nothing to act on."""


@dataclass
class History:
    """A running history.

    Attributes:
        counts: how often each action has taken effect.
        anchors: None with a shared CA.
        acknowledged, deleted: the studies whose start has returned, and those whose deletion was requested.
        exported: for each study, the sites whose table has changed since its start.
        lost_work: for each study, the sites that may have lost a result which their trainer had handed over.
        failed, lying: the sites that can never train again, and those that send false results.
        queued_s: the time for which each site's next job is queued.
        excused: a site, and the first and the last round that may lack it.
    """

    cluster: Cluster
    random: Random
    counts: Counter[str]
    deadline_s: float
    max_training_s: float | UnsetType = UNSET
    anchors: Consortium | None = None
    drawn: int = 0
    is_removing: bool = False
    acknowledged: set[StudyName] = field(default_factory=set)
    deleted: set[StudyName] = field(default_factory=set)
    exports: Counter[NodeName] = field(default_factory=Counter)
    exported: defaultdict[StudyName, set[NodeName]] = field(default_factory=lambda: defaultdict(set))
    lost_work: defaultdict[StudyName, set[NodeName]] = field(default_factory=lambda: defaultdict(set))
    backups: dict[NodeName, Path] = field(default_factory=dict)
    restored: set[NodeName] = field(default_factory=set)
    joining: set[NodeName] = field(default_factory=set)
    failed: set[NodeName] = field(default_factory=set)
    lying: set[NodeName] = field(default_factory=set)
    forgers: list[ResultForger] = field(default_factory=list)
    queued_s: dict[NodeName, float] = field(default_factory=dict)
    excused: list[tuple[NodeName, int, int]] = field(default_factory=list)

    def choose(self, candidates):
        ordered = sorted(candidates)
        if not ordered:
            raise NoTargetError
        return self.random.choice(ordered)

    @property
    def members(self) -> frozenset[NodeName]:
        """The voters and the demoted members."""
        return leading_core(self.cluster).membership.sites if self.cluster.up else frozenset()

    @property
    def running(self) -> list[NodeName]:
        return sorted(self.members & self.cluster.up.keys())

    def site(self) -> NodeName:
        return self.choose(self.running)

    def study(self, *wanted: str):
        """Return the state of a study that is in one of these states."""
        known = states(self.cluster)
        return known[self.choose(name for name, state in known.items() if state.state in wanted)]
