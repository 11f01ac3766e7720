"""What may happen to a cluster, by name. ``chaos`` chooses among it, and ``make_peace`` mends all of it."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from random import Random

from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.requests import AddMember, RollBack
from appliance.rounds.aggregator_state import AggregatorPhase
from tests.virtual.cluster import Cluster
from tests.virtual.operators import ask, begin, remove

Deed = Callable[[Cluster, Random], Awaitable[str]]
"""Does one thing, and says what; with nobody to do it to, it does nothing."""

NOTHING = "nothing"
LONG_S = 30.0


def _anybody(cluster: Cluster, random: Random) -> NodeName | None:
    """Choose a node that runs; the leader half of the time, since most depends on it."""
    if cluster.leader is not None and random.random() < 0.5:
        return cluster.leader
    return random.choice(sorted(cluster.up)) if cluster.up else None


def _group(cluster: Cluster, random: Random) -> tuple[list[NodeName], list[NodeName]]:
    """Part the nodes into two groups."""
    names = sorted(cluster.configs)
    random.shuffle(names)
    size = random.randint(1, len(names) - 1)
    return sorted(names[:size]), sorted(names[size:])


async def _kill(cluster: Cluster, random: Random) -> str:
    name = _anybody(cluster, random)
    if name is None:
        return NOTHING
    cluster.kill(name)
    return f"{name} is killed"


async def _kill_at_write(cluster: Cluster, random: Random) -> str:
    name = _anybody(cluster, random)
    if name is None:
        return NOTHING
    disk, writes = cluster.lives[name].disk, random.randint(1, 60)
    disk.die_at = disk.writes + writes
    return f"{name} will die at its durable write {disk.die_at}"


async def _stop(cluster: Cluster, random: Random) -> str:
    name = _anybody(cluster, random)
    if name is None:
        return NOTHING
    await cluster.stop(name)
    return f"{name} is stopped"


async def _restart(cluster: Cluster, random: Random) -> str:
    down = [name for name in sorted(cluster.configs) if name not in cluster.lives]
    if not down:
        return NOTHING
    names = down if random.random() < 0.5 else [random.choice(down)]
    cluster.start(*names)
    return f"{', '.join(names)} start"


async def _cut(cluster: Cluster, random: Random) -> str:
    some, others = _group(cluster, random)
    cluster.network.part(some, others)
    return f"{some} and {others} are cut off from each other"


async def _cut_one_way(cluster: Cluster, random: Random) -> str:
    some, others = _group(cluster, random)
    cluster.network.cut(some, others)
    return f"nothing gets from {some} to {others}"


async def _hang_up(cluster: Cluster, random: Random) -> str:
    cluster.network.hang_up()
    return "a firewall ends all connections"


async def _close_sites(cluster: Cluster, random: Random) -> str:
    closed = random.sample(sorted(cluster.configs), random.randrange(1, len(cluster.configs)))
    cluster.network.closed = frozenset(closed)
    return f"{', '.join(closed)} can't be dialled any more"


async def _heal(cluster: Cluster, random: Random) -> str:
    cluster.network.heal()
    return "the network works"


async def _spoil_network(cluster: Cluster, random: Random) -> str:
    network = cluster.network
    network.loss = random.choice((0.02, 0.1, 0.3))
    network.delay_s = (0.001, random.choice((0.01, 0.05, 0.2)))
    return f"packets: {network.loss:.0%} lost, up to {network.delay_s[1]:g} s late"


async def _fill_disk(cluster: Cluster, random: Random) -> str:
    name = _anybody(cluster, random)
    if name is None:
        return NOTHING
    cluster.full.add(name)
    return f"the disk of {name} is full"


async def _free_disks(cluster: Cluster, random: Random) -> str:
    cluster.full.clear()
    return "there is space on each disk"


async def _set_clock(cluster: Cluster, random: Random) -> str:
    """By half an hour at most: no certificate begins or ends by that, and ``EVERY_OTHER_MINUTE`` stays as it is."""
    name = random.choice(sorted(cluster.configs))
    cluster.skew[name] = cluster.skew.get(name, timedelta()) % timedelta(minutes=2) + timedelta(
        minutes=2
    ) * random.randint(-15, 14)
    return f"the clock of {name} is set wrong by {cluster.skew[name]}"


async def _set_clock_far(cluster: Cluster, random: Random) -> str:
    name = random.choice(sorted(cluster.configs))
    cluster.skew[name] = cluster.skew.get(name, timedelta()) + timedelta(days=365 * random.choice((-3, 3)))
    return f"the clock of {name} is set wrong by three years"


async def _resign(cluster: Cluster, random: Random) -> str:
    name = random.choice(sorted(cluster.up) or [""])
    return f"{name} is to have the leader resign: {cluster[name].resign() or 'yes'}" if name else NOTHING


async def _deny_a_sum(cluster: Cluster, random: Random) -> str:
    """A leader that lies can read a sum alone, say that it was spoilt, and have the round again without somebody."""
    leader = cluster.leader
    if leader is None or cluster[leader]._core.aggregator.phase is not AggregatorPhase.UNMASKING:
        return NOTHING
    core, conductor = cluster[leader]._core, cluster[leader]._dispatcher
    now = Monotonic(cluster.loop.time())
    conductor._dispatch(core.aggregator.on_invalid_sum(core.term, core.studies.next_round, "a lie", now))
    others = sorted(cluster.lives.keys() - {leader})
    if others:
        cluster.kill(random.choice(others))
    return f"{leader} says that the sum of its round is spoilt"


async def _roll_back(cluster: Cluster, random: Random) -> str:
    name, version = _anybody(cluster, random), random.randrange(len(cluster.lineage) or 1)
    if name is None:
        return NOTHING
    return begin(cluster, f"{name} asks to go back to version {version}", ask(cluster, name, RollBack(version)))


async def _remove_member(cluster: Cluster, random: Random) -> str:
    leader = cluster.leader
    if leader is None or len(cluster.up) < len(cluster.configs) or len(cluster[leader].members().voters) < 4:
        return NOTHING
    name = random.choice(sorted(cluster[leader].members().voters))
    asked = random.choice(sorted(cluster.up))
    return begin(cluster, f"{asked} asks to remove {name}", remove(cluster, name, asked))


async def _add_members(cluster: Cluster, random: Random) -> str:
    leader = cluster.leader
    if leader is None:
        return NOTHING
    view = cluster[leader].members()
    missing = sorted(cluster.configs.keys() - view.voters.keys() - view.learners.keys())
    if not missing:
        return NOTHING
    place = cluster.configs[missing[0]].cluster.members[missing[0]]
    request = AddMember(missing[0], place.host, place.mesh_port, place.consensus_port)
    return begin(cluster, f"{leader} asks to add {missing[0]}", ask(cluster, leader, request))


MISCHIEF: dict[str, Deed] = {
    "kill": _kill,
    "kill at a write": _kill_at_write,
    "stop": _stop,
    "restart": _restart,
    "cut": _cut,
    "cut one way": _cut_one_way,
    "hang up": _hang_up,
    "close sites": _close_sites,
    "heal": _heal,
    "spoil the network": _spoil_network,
    "fill a disk": _fill_disk,
    "free the disks": _free_disks,
    "set a clock": _set_clock,
    "set a clock by years": _set_clock_far,
    "resign": _resign,
    "roll back": _roll_back,
    "deny a sum": _deny_a_sum,
    "remove a member": _remove_member,
    "add members": _add_members,
}

MENDING = frozenset({"restart", "heal", "free the disks", "add members"})
"""What is no mischief, but the end of some."""


async def make_peace(cluster: Cluster) -> None:
    """Mend all, answer all operators, and wait until every node is a member that votes."""
    cluster.network.heal()
    cluster.network.delay_s = (0.001, 0.003)
    cluster.full.clear()
    cluster.skew = {name: skew % timedelta(minutes=2) for name, skew in cluster.skew.items()}
    cluster.witness.failing = 0.0
    for life in cluster.lives.values():
        life.disk.die_at = None
    cluster.start()
    await cluster.until(lambda: all(task.done() for task in cluster.asked))
    random = Random(0)
    end = cluster.loop.time() + LONG_S
    while cluster.loop.time() < end:
        await cluster.run(0.5)  # also at first: a removal may be on its way
        leader = cluster.leader
        if leader is not None and cluster[leader].members().voters.keys() == cluster.configs.keys():
            if all(leader in node.members().voters for node in cluster.up.values()):
                return
            # A node that has missed how the leader became a member does not listen to it.
            cluster[leader].resign()
        await _add_members(cluster, random)
    raise AssertionError(f"not every node votes {LONG_S:g} s after peace")
