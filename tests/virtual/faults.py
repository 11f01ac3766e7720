"""The faults and repairs from which ``chaos`` draws. ``clear_all_faults`` undoes all faults."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from random import Random

from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.requests import AddMember, RollBack
from appliance.rounds.aggregator_state import AggregatorPhase
from tests.virtual.cluster import Cluster
from tests.virtual.operators import ask, begin, remove

Deed = Callable[[Cluster, Random], Awaitable[str]]
"""Performs one action and returns its description. Does nothing if there is no suitable target."""

NOTHING = "nothing"
LONG_S = 30.0


def _anybody(cluster: Cluster, random: Random) -> NodeName | None:
    """Choose a running node, preferring the leader half of the time because its failure matters most."""
    if cluster.leader is not None and random.random() < 0.5:
        return cluster.leader
    return random.choice(sorted(cluster.up)) if cluster.up else None


def _group(cluster: Cluster, random: Random) -> tuple[list[NodeName], list[NodeName]]:
    """Split the nodes into two random groups."""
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
    return f"{name} will crash at write {disk.die_at}"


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
    return f"{some} and {others} are partitioned"


async def _cut_one_way(cluster: Cluster, random: Random) -> str:
    some, others = _group(cluster, random)
    cluster.network.cut(some, others)
    return f"packets from {some} to {others} are dropped"


async def _hang_up(cluster: Cluster, random: Random) -> str:
    cluster.network.hang_up()
    return "a firewall resets all connections"


async def _close_sites(cluster: Cluster, random: Random) -> str:
    closed = random.sample(sorted(cluster.configs), random.randrange(1, len(cluster.configs)))
    cluster.network.closed = frozenset(closed)
    return f"{', '.join(closed)} become outbound-only"


async def _heal(cluster: Cluster, random: Random) -> str:
    cluster.network.heal()
    return "the network is healed"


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
    return "all disks have free space"


async def _set_clock(cluster: Cluster, random: Random) -> str:
    """Skew a clock by an even number of minutes, up to 30, which affects no certificate and no training hours."""
    name = random.choice(sorted(cluster.configs))
    cluster.skew[name] = cluster.skew.get(name, timedelta()) % timedelta(minutes=2) + timedelta(
        minutes=2
    ) * random.randint(-15, 14)
    return f"the clock of {name} is skewed by {cluster.skew[name]}"


async def _set_clock_far(cluster: Cluster, random: Random) -> str:
    name = random.choice(sorted(cluster.configs))
    cluster.skew[name] = cluster.skew.get(name, timedelta()) + timedelta(days=365 * random.choice((-3, 3)))
    return f"the clock of {name} is skewed by three years"


async def _resign(cluster: Cluster, random: Random) -> str:
    name = random.choice(sorted(cluster.up) or [""])
    return f"{name} asks the leader to resign: {cluster[name].resign() or 'yes'}" if name else NOTHING


async def _deny_a_sum(cluster: Cluster, random: Random) -> str:
    """Act as a Byzantine leader: unmask a sum alone, declare it invalid, and repeat the round without one site."""
    leader = cluster.leader
    if leader is None or cluster[leader]._core.aggregator.phase is not AggregatorPhase.UNMASKING:
        return NOTHING
    core, conductor = cluster[leader]._core, cluster[leader]._dispatcher
    now = Monotonic(cluster.loop.time())
    conductor._dispatch(core.aggregator.on_invalid_sum(core.term, core.studies.next_round, "a false claim", now))
    others = sorted(cluster.lives.keys() - {leader})
    if others:
        cluster.kill(random.choice(others))
    return f"{leader} declares its round's sum invalid"


async def _roll_back(cluster: Cluster, random: Random) -> str:
    name, version = _anybody(cluster, random), random.randrange(len(cluster.lineage) or 1)
    if name is None:
        return NOTHING
    return begin(cluster, f"{name} requests a rollback to version {version}", ask(cluster, name, RollBack(version)))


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
"""The entries of ``FAULTS`` that undo a fault."""


async def make_peace(cluster: Cluster) -> None:
    """Undo all faults, wait for all operator requests, and wait until every node is a voter."""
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
        await cluster.run(0.5)  # before the first check too: a removal may be in flight
        leader = cluster.leader
        if leader is not None and cluster[leader].members().voters.keys() == cluster.configs.keys():
            if all(leader in node.members().voters for node in cluster.up.values()):
                return
            # A node that missed the leader's addition to the cluster ignores that leader.
            cluster[leader].resign()
        await _add_members(cluster, random)
    raise AssertionError(f"not every node is a voter {LONG_S:g} s after the faults were cleared")
