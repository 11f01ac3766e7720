"""The faults and repairs of a random history. ``clear_all_faults`` undoes all faults."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from random import Random

from appliance.common.ids import Monotonic, NodeName
from appliance.federation.rounds.aggregator_state import AggregatorPhase
from appliance.protocol.operator_requests import AddMember
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.operators import submit_in_background, submit_request

Fault = Callable[[Cluster, Random], Awaitable[str]]
"""Performs one action and returns its description. Does nothing if there is no suitable target."""

NOTHING = "nothing"


def _pick_node(cluster: Cluster, random: Random) -> NodeName | None:
    """Choose a running node, preferring the leader half of the time because its failure matters most."""
    if cluster.leader is not None and random.random() < 0.5:
        return cluster.leader
    return random.choice(sorted(cluster.up)) if cluster.up else None


def _split_nodes(cluster: Cluster, random: Random) -> tuple[list[NodeName], list[NodeName]]:
    """Split the nodes into two random groups."""
    names = sorted(cluster.configs)
    random.shuffle(names)
    size = random.randint(1, len(names) - 1)
    return sorted(names[:size]), sorted(names[size:])


async def _kill(cluster: Cluster, random: Random) -> str:
    name = _pick_node(cluster, random)
    if name is None:
        return NOTHING
    cluster.kill(name)
    return f"{name} is killed"


async def _kill_at_write(cluster: Cluster, random: Random) -> str:
    name = _pick_node(cluster, random)
    if name is None:
        return NOTHING
    disk, writes = cluster.processes[name].disk, random.randint(1, 60)
    cluster.failed_writers.add(name)
    disk.crash_at = disk.writes + writes
    return f"{name} will crash at write {disk.crash_at}"


async def _stop(cluster: Cluster, random: Random) -> str:
    name = _pick_node(cluster, random)
    if name is None:
        return NOTHING
    await cluster.stop(name)
    return f"{name} is stopped"


async def _restart(cluster: Cluster, random: Random) -> str:
    down = [name for name in sorted(cluster.configs.keys() - cluster.spare) if name not in cluster.processes]
    if not down:
        return NOTHING
    names = down if random.random() < 0.5 else [random.choice(down)]
    cluster.start(*names)
    return f"{', '.join(names)} start"


async def _partition(cluster: Cluster, random: Random) -> str:
    some, others = _split_nodes(cluster, random)
    cluster.network.partition(some, others)
    return f"{some} and {others} are partitioned"


async def _partition_one_way(cluster: Cluster, random: Random) -> str:
    some, others = _split_nodes(cluster, random)
    cluster.network.cut(some, others)
    return f"packets from {some} to {others} are dropped"


async def _reset_connections(cluster: Cluster, random: Random) -> str:
    cluster.network.reset_connections()
    return "a firewall resets all connections"


async def _block_inbound(cluster: Cluster, random: Random) -> str:
    closed = random.sample(sorted(cluster.configs), random.randrange(1, len(cluster.configs)))
    cluster.network.outbound_only = frozenset(closed)
    return f"{', '.join(closed)} become outbound-only"


async def _heal(cluster: Cluster, random: Random) -> str:
    cluster.network.heal()
    return "the network is healed"


async def _degrade_network(cluster: Cluster, random: Random) -> str:
    network = cluster.network
    network.loss = random.choice((0.02, 0.1, 0.3))
    network.delay_s = (0.001, random.choice((0.01, 0.05, 0.2)))
    return f"packets: {network.loss:.0%} lost, up to {network.delay_s[1]:g} s late"


async def _slow_link(cluster: Cluster, random: Random) -> str:
    name, rate = random.choice(sorted(cluster.configs)), random.choice((500.0, 5e3, 30e3))
    cluster.network.bytes_per_s[name] = rate
    return f"the link of {name} carries {rate:g} bytes a second"


async def _fill_disk(cluster: Cluster, random: Random) -> str:
    name = _pick_node(cluster, random)
    if name is None:
        return NOTHING
    cluster.full_disks.add(name)
    cluster.failed_writers.add(name)
    return f"the disk of {name} is full"


async def _hang_disk(cluster: Cluster, random: Random) -> str:
    """Hang a disk for less or more than the node tolerates. The next faults meet either phase."""
    name = _pick_node(cluster, random)
    if name is None:
        return NOTHING
    hang_s = random.choice((5.0, 25.0, 40.0))
    cluster.hung_until[name] = cluster.loop.time() + hang_s
    cluster.note(f"=== the disk of {name} hangs")
    await cluster.run(random.uniform(0, hang_s))
    return f"the disk of {name} hangs for {hang_s:g} s in all"


async def _free_disks(cluster: Cluster, random: Random) -> str:
    cluster.full_disks.clear()
    return "all disks have free space"


async def _skew_clock(cluster: Cluster, random: Random) -> str:
    """Skew a clock by an even number of minutes, up to 30, which affects no certificate and no training hours."""
    name = random.choice(sorted(cluster.configs))
    cluster.skew[name] = cluster.skew.get(name, timedelta()) % timedelta(minutes=2) + timedelta(
        minutes=2
    ) * random.randint(-15, 14)
    return f"the clock of {name} is skewed by {cluster.skew[name]}"


async def _skew_clock_by_years(cluster: Cluster, random: Random) -> str:
    name = random.choice(sorted(cluster.configs))
    cluster.skew[name] = cluster.skew.get(name, timedelta()) + timedelta(days=365 * random.choice((-3, 3)))
    return f"the clock of {name} is skewed by three years"


async def _resign(cluster: Cluster, random: Random) -> str:
    name = random.choice(sorted(cluster.up) or [""])
    return f"{name} asks the leader to resign: {cluster[name].resign() or 'yes'}" if name else NOTHING


async def _declare_sum_invalid(cluster: Cluster, random: Random) -> str:
    """Act as a Byzantine leader: unmask a sum alone, declare it invalid, and repeat the round without one site."""
    for _ in range(400):  # unmasking takes only a moment
        leader = cluster.leader
        if leader is not None and cluster[leader]._core.aggregator.phase is AggregatorPhase.UNMASKING:
            break
        await asyncio.sleep(0.005)
    else:
        return NOTHING
    core, dispatcher = cluster[leader]._core, cluster[leader]._dispatcher
    now = Monotonic(cluster.loop.time())
    dispatcher._dispatch(core.aggregator.on_invalid_sum(core.term, core.studies.next_round, "a false claim", now))
    others = sorted(cluster.processes.keys() - {leader})
    if others:
        cluster.kill(random.choice(others))
    return f"{leader} declares its round's sum invalid"


async def _stop_trainer(cluster: Cluster, random: Random) -> str:
    name = _pick_node(cluster, random)
    if name is None:
        return NOTHING
    trainer = cluster[name]._services.trainer
    trainer.gone = True
    trainer.restart()
    return f"the trainer of {name} is stopped"


async def _cut_power(cluster: Cluster, random: Random) -> str:
    for name in sorted(cluster.processes):
        cluster.kill(name)
    cluster.start()
    return "all nodes are killed, and start again"


async def add_members(cluster: Cluster, random: Random) -> str:
    """Add a removed member again, under a shared CA."""
    leader = cluster.leader
    if leader is None or cluster.configs[leader].cluster.file is not None:
        return NOTHING
    view = cluster[leader].members()
    missing = sorted(cluster.configs.keys() - view.voters.keys() - view.learners.keys())
    if not missing:
        return NOTHING
    member = cluster.configs[missing[0]].cluster.members[missing[0]]
    request = AddMember(missing[0], member.host, member.mesh_port, member.consensus_port)
    return submit_in_background(cluster, f"{leader} asks to add {missing[0]}", submit_request(cluster, leader, request))


FAULTS: dict[str, Fault] = {
    "kill": _kill,
    "kill at a write": _kill_at_write,
    "stop": _stop,
    "restart": _restart,
    "cut": _partition,
    "cut one way": _partition_one_way,
    "hang up": _reset_connections,
    "close sites": _block_inbound,
    "heal": _heal,
    "spoil the network": _degrade_network,
    "slow a link": _slow_link,
    "fill a disk": _fill_disk,
    "hang a disk": _hang_disk,
    "free the disks": _free_disks,
    "set a clock": _skew_clock,
    "set a clock by years": _skew_clock_by_years,
    "resign": _resign,
    "stop a trainer": _stop_trainer,
    "deny a sum": _declare_sum_invalid,
    "power cut": _cut_power,
}

REPAIRS = frozenset({"restart", "heal", "free the disks"})
"""The entries of ``FAULTS`` that undo a fault."""


async def clear_all_faults(cluster: Cluster) -> None:
    """Undo all faults, and wait for all operator requests."""
    await cluster.until(lambda: cluster.loop.time() >= max(cluster.hung_until.values(), default=0.0))
    cluster.network.heal()
    cluster.network.delay_s = (0.001, 0.003)
    cluster.full_disks.clear()
    cluster.skew = {name: skew % timedelta(minutes=2) for name, skew in cluster.skew.items()}
    cluster.observer.failure_rate = 0.0
    for process in cluster.processes.values():
        process.disk.crash_at = None
    for node in cluster.up.values():
        node._services.trainer.gone = False
    cluster.start()
    await cluster.until(lambda: all(task.done() for task in cluster.pending_requests))
    for task in cluster.pending_requests:
        task.result()
