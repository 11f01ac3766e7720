"""One of our nodes for ``bench.commit``: only the consensus driver with its log.

    python -m bench.commit_node SETTINGS

SETTINGS is JSON: ``configuration`` (the node's file, in a folder of a whole cluster), ``bytes`` (of an entry),
``compact`` (false: the whole log is kept). Commands come as lines on standard input, answers go as JSON lines to
standard output. Consensus has the node's port for UDP, and a follower that fell far behind fetches a snapshot from its
port for TCP.
"""

import asyncio
import json
import random
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from appliance.config.config import Config, load
from appliance.consensus.driver import COMPACT_AFTER, ConsensusDriver
from appliance.mesh.pki.identity import NodeIdentity, read_certificate
from appliance.mesh.pki.signatures import Certificates
from appliance.raft.contradictions import Contradiction
from appliance.raft.durable import Roll
from appliance.raft.messages import Entry, Index
from appliance.raft.ready import Role
from appliance.raft.stretch import Stretch
from appliance.words.clock import system_clock
from appliance.words.ids import NodeName, Term
from appliance.words.settings import Member
from tests.plain_lanes import PlainLanes

NEVER = 2**62


class Load:
    """Proposes entries in the leader's own process. It is also the application, which ignores all entries."""

    def __init__(self, data: bytes, members: Mapping[NodeName, Member]) -> None:
        self.driver: ConsensusDriver
        self._data = data
        self._members = members
        self._fetches: set[asyncio.Task[None]] = set()
        self._terms: dict[Index, Term] = {}
        self._waiting: dict[Index, asyncio.Future[None]] = {}

    def on_committed(self, entries: tuple[Entry, ...]) -> None:
        """Note the committed entries, and wake the tasks that wait for them."""
        for entry in entries:
            self._terms[entry.index] = entry.term
            waiting = self._waiting.pop(entry.index, None)
            if waiting is not None:
                waiting.set_result(None)

    def on_role(self, role: Role, term: Term, leader: NodeName | None) -> None:
        """A role is asked for when it matters."""

    def on_shown(self, stretch: Stretch, roll: Roll) -> None:
        pass

    def on_contradiction(self, found: Contradiction) -> None:
        pass

    def on_members(self, members: Mapping[NodeName, Member]) -> None:
        """They never change here."""

    def accepts(self, data: bytes) -> bool:  # noqa: ARG002
        """Any entry will do."""
        return True

    def validate(self, proposal: object) -> None:
        """Every entry is valid."""

    def snapshot(self) -> bytes:
        """Nothing is all that the entries amount to."""
        return b""

    def restore(self, state: bytes) -> None:
        """There is nothing to restore."""

    def fetch_snapshot(self, nodes: Sequence[NodeName]) -> None:
        """Get them over TCP."""
        for node in nodes:
            task = asyncio.create_task(self._fetch(node))
            self._fetches.add(task)
            task.add_done_callback(self._fetches.discard)

    async def _fetch(self, node: NodeName) -> None:
        reader, writer = await asyncio.open_connection(*_place(self._members[node]))
        content = await reader.read(-1)
        writer.close()
        if content:
            self.driver.install(node, content)

    async def serve(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Give the newest snapshot to whoever asks."""
        writer.write(self.driver.snapshot() or b"")
        await writer.drain()
        writer.close()

    def leads(self) -> bool:
        """Tell whether this node leads and has committed its whole log."""
        status = self.driver.status()
        return status.settled and status.commit_index == status.last_index

    async def commit(self) -> None:
        """Propose an entry and wait until it is committed."""
        place = await self.driver.propose(self._data)
        if place is None:
            raise SystemExit("this node leads no more: the machine is too busy to measure on")
        index, term = place
        if index not in self._terms:
            self._waiting[index] = asyncio.get_running_loop().create_future()
            await self._waiting[index]
        if self._terms[index] != term:
            raise SystemExit("an entry was lost to an election: the machine is too busy to measure on")

    async def latencies(self, count: int) -> list[float]:
        """Commit one entry after the other; return the seconds of each."""
        seconds = []
        for _ in range(count):
            began = time.perf_counter()
            await self.commit()
            seconds.append(time.perf_counter() - began)
        return seconds

    async def throughput(self, count: int, in_flight: int) -> float:
        """Commit ``count`` entries, with ``in_flight`` at the same time; return the seconds for all."""
        left = iter(range(count))

        async def work() -> None:
            for _ in left:
                await self.commit()

        began = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for _ in range(min(in_flight, count)):
                group.create_task(work())
        return time.perf_counter() - began


def _place(member: Member) -> tuple[str, int]:
    return member.host, member.mesh_port


def _certificates(config: Config, cluster: Path) -> Certificates:
    """Return a node's certificates: its own and all others', which it has after a cluster's first minute."""
    identity = NodeIdentity.load(config.identity, config.node)
    found = Certificates(lambda: identity, lambda: identity.trust, config.cluster.name, config.state / "certificates")
    for file in cluster.glob("*/tls/node.pem"):
        found.learn(read_certificate(file).public_bytes(Encoding.DER))
    return found


async def run(settings: dict[str, Any]) -> None:
    """Run the node until standard input ends."""
    file = Path(settings["configuration"])
    config = load(file)
    members = {name: replace(each, consensus_port=each.mesh_port) for name, each in config.cluster.members.items()}
    work = Load(b"." * settings["bytes"], members)
    lanes = PlainLanes(config.node, members)
    work.driver = ConsensusDriver(
        me=config.node,
        cluster=replace(config.cluster, members=members),
        settings=config.consensus,
        folder=config.state / "consensus",
        random=random.Random(),
        clock=system_clock,
        application=work,
        lanes=lanes,
        signatures=_certificates(config, file.parents[1]),
        compact_after=COMPACT_AFTER if settings["compact"] else NEVER,
    )
    snapshots = await asyncio.start_server(work.serve, *_place(config.me))
    async with lanes, work.driver, snapshots:
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *numbers = line.split()
            answer: object
            match command:
                case "leads":
                    answer = work.leads()
                case "length":
                    answer = work.driver.status().last_index
                case "latencies":
                    answer = await work.latencies(int(numbers[0]))
                case "throughput":
                    answer = await work.throughput(int(numbers[0]), int(numbers[1]))
                case _:
                    raise SystemExit(f"no such command: {command}")
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    asyncio.run(run(json.loads(sys.argv[1])))
