"""Chaos testing: each seed injects random faults into a cluster, then clears them. The cluster must recover.

``python -m tests.simulated.virtual.chaos --histories N --seed S`` runs N histories, starting with seed S.
A failure prints the trace and the command that replays it.
"""

import dataclasses
import functools
from dataclasses import dataclass
from datetime import timedelta
from random import Random
from typing import Any, Literal

from msgspec.structs import replace

from appliance.common.ids import NodeName
from appliance.protocol.model_metadata import Encoding
from appliance.protocol.settings import Aggregation, Consensus, Delivery, Privacy, Rounds
from appliance.protocol.study import Study
from tests.simulated.virtual.analyses import add_tables, analysis
from tests.simulated.virtual.cluster import EVERY_OTHER_MINUTE, Cluster
from tests.simulated.virtual.faults import FAULTS, NOTHING, REPAIRS, ChaosAction, clear_all_faults
from tests.simulated.virtual.histories import HistoryResult, main, play
from tests.simulated.virtual.operators import require_approval
from tests.simulated.virtual.restores import can_restore, is_restoring, restore
from tests.simulated.virtual.study_actions import STUDY_ACTIONS, draw_studies, finish_all_studies, with_validation_site

MODULE = "tests.simulated.virtual.chaos"


@dataclass(frozen=True)
class Event:
    """A fault, a repair or an operator action. ``seed`` determines its target and parameters."""

    after_s: float
    action: str
    seed: int

    def __str__(self) -> str:
        return f"after {self.after_s:.3f} s: {self.action} ({self.seed})"


@dataclass(frozen=True)
class History:
    """The settings and events that a seed generates.

    Attributes:
        failing: the fraction of training runs that fail.
        has_hours: whether one node has restricted training hours.
        studies: the studies in addition to the cluster's initial one.
        asking: the sites that require manual approval of each study.
    """

    seed: int
    settings: dict[str, Any]
    failing: float
    has_hours: bool
    studies: tuple[Study, ...]
    asking: tuple[NodeName, ...]
    events: tuple[Event, ...]

    @classmethod
    def from_seed(cls, seed: int) -> "History":
        """Generate the history of a seed."""
        random = Random(f"history {seed}")
        uses_secagg = bool(seed % 2)
        nodes = random.choice((3, 5))
        modes: tuple[Literal["direct", "broadcast"], ...] = "direct", "broadcast"
        encodings: tuple[Encoding, ...] = "float32", "float16", "int8"
        settings = {
            "nodes": nodes,
            "seed": seed,
            "compact_after": random.choice((6, 4096)),
            "training_s": _uneven_training_s,
            "aggregation": Aggregation(most_drop=random.choice((0.0, 0.1, 1.0))),
            "consensus": Consensus(heartbeat_interval_s=0.15, period_s=random.choice((20.0, 86_400.0))),
            "privacy": Privacy("sum" if uses_secagg else "sealed", trusted_sites=not uses_secagg or nodes == 3),
            "delivery": Delivery(
                mode=random.choice(modes),
                window_s=random.choice((0.0, 0.3)),
                compression=random.choice(encodings),
            ),
            "rounds": Rounds(
                quorum=random.choice((None, None, None, nodes)),
                interval_s=random.choice((0.0, 0.0, 2.0)),
                deadline_s=8.0,
                last=random.choice((None, None, 2, 4)),
            ),
        }
        if uses_secagg:
            settings["delivery"] = Delivery()
        if seed % 4 == 3:
            settings["privacy"] = replace(settings["privacy"], site_metrics="shared")
        faults = random.sample(sorted(FAULTS.keys() - REPAIRS), random.randint(2, 5))
        kinds, rate = [*faults, *faults, *sorted(REPAIRS), *STUDY_ACTIONS, *STUDY_ACTIONS], random.choice((1.0, 3.0))
        events = [Event(random.expovariate(rate), random.choice(kinds), random.getrandbits(30)) for _ in range(25)]
        for action in ("back up", "restore", "restore"):
            events.insert(
                random.randrange(len(events)), Event(random.expovariate(rate), action, random.getrandbits(30))
            )
        history = cls(
            seed,
            settings,
            failing=random.choice((0.0, 0.05)),
            has_hours=random.random() < 0.3,
            studies=draw_studies(random, nodes),
            asking=tuple(f"node{number}" for number in range(nodes) if random.random() < 0.2),
            events=tuple(events),
        )
        second, third = history.studies
        studies = second, with_validation_site(third, f"node{seed % nodes}"), analysis(rounds=Rounds(deadline_s=8.0))
        return dataclasses.replace(history, studies=studies)

    def __str__(self) -> str:
        settings = [f"{key} = {value}" for key, value in self.settings.items() if not callable(value)]
        others = [f"{name} = {getattr(self, name)}" for name in ("failing", "has_hours", "studies", "asking")]
        return "\n".join([*settings, *others, *map(str, self.events)])


def _uneven_training_s(random: Random, _: str) -> float:
    """Draw a training time. One in eight is 8 times as long, so that some rounds hit the deadline without all sites."""
    return random.uniform(0.2, 2.0) * (8.0 if random.random() < 1 / 8 else 1.0)


async def _run_history(history: History, cluster: Cluster) -> str:
    restored = await inject_faults(history, cluster, {})
    await clear_faults(cluster, restored)
    await recover(cluster, Random(history.seed))
    return "passed with a restore" if restored else "passed"


async def inject_faults(history: History, cluster: Cluster, further_actions: dict[str, ChaosAction]) -> set[NodeName]:
    """Start the nodes, and play a history's events. Return the nodes that were restored from a backup."""
    if history.has_hours:
        cluster.configure_trainer("node1", hours=EVERY_OTHER_MINUTE)
        cluster.skew["node1"] = timedelta(seconds=50)
    require_approval(cluster, *history.asking)
    cluster.observer.failure_rate, cluster.planned_studies = history.failing, history.studies
    add_tables(cluster)
    cluster.start()
    await cluster.until(lambda: cluster.leader)
    backups, restored = {}, set()

    async def back_up(*_: object) -> str:
        backups.update({name: cluster.copy(name) for name in cluster.up})
        return "the running nodes are backed up"

    async def restore_one(_: Cluster, random: Random) -> str:
        name = random.choice(sorted(backups))
        if not can_restore(cluster, name):
            return NOTHING
        await restore(cluster, name, backups[name], learner_s=random.choice((0.0, 5.0, 12.0)))
        restored.add(name)
        return f"{name} is restored"

    actions = {**FAULTS, **STUDY_ACTIONS, "back up": back_up, "restore": restore_one, **further_actions}
    await back_up()
    for event in history.events:
        await cluster.run(event.after_s)
        description = await actions[event.action](cluster, Random(event.seed))
        cluster.note(f"=== {description}")
    return restored


async def clear_faults(cluster: Cluster, restored: set[NodeName]) -> None:
    """Undo all faults, and wait until the restored nodes are voters again."""
    cluster.note("=== all faults cleared")
    await clear_all_faults(cluster)
    await cluster.until(lambda: not any(is_restoring(cluster, name) for name in restored))


async def recover(cluster: Cluster, random: Random) -> None:
    """Check that all runnable studies finish, no node reports a fault, and replies to operators match the effects."""
    await finish_all_studies(cluster, random)
    cluster.observer.check_residuals(cluster.lineage, cluster.up)
    cluster.invariants.effects.check()


def run_history(seed: int) -> HistoryResult:
    history = History.from_seed(seed)
    result = HistoryResult(MODULE, seed, str(history))
    return play(result, functools.partial(_run_history, history), start=False, **history.settings)


if __name__ == "__main__":
    main(MODULE, __doc__, run_history)
