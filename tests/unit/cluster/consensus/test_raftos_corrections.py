"""Each correction of raftos, on its real classes and files. The tests deliver the messages by hand."""

import asyncio
import contextlib
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from appliance.cluster.consensus.raftos_engine import RaftosEngine
from appliance.cluster.consensus.raftos_shim import JsonSerializer, import_raftos
from appliance.cluster.consensus.raftos_storage import adopt_files
from appliance.cluster.raft.messages import MAX_ENTRY_BYTES
from appliance.common.clock import system_clock
from appliance.protocol.settings import Cluster, Consensus, Member
from tests.end_to_end.process.cluster import free_ports

HOST = "127.0.0.1"


@pytest.fixture(autouse=True)
def _configured(tmp_path):
    settings = {"log_path": str(tmp_path), "serializer": JsonSerializer, "heartbeat_interval": 600}
    import_raftos().configure({**settings, "on_leader": lambda: None})


class Peer:
    """The node with port 1, whose messages go to ``sent``."""

    def __init__(self, members=3):
        node = import_raftos().server.Node((HOST, 1), asyncio.get_running_loop())
        for port in range(2, members + 1):
            node.update_cluster((HOST, port))
        node.send = self._send
        self.sent = []
        self.state = node.state
        self.state.start()

    async def _send(self, message, _destination):
        self.sent.append(message)

    @property
    def role(self):
        return type(self.state.state).__name__

    @property
    def terms(self):
        return [entry["term"] for entry in self.state.log.cache]

    async def receive(self, port, kind, term, **fields):
        """Return the messages that follow."""
        self.state.request_handler({"type": kind, "sender": (HOST, port), "term": term, **fields})
        for _ in range(3):
            await asyncio.sleep(0)
        sent, self.sent = self.sent, []
        return sent

    async def grants_vote(self, port, term):
        request = {"candidate_id": str(port), "last_log_index": 9, "last_log_term": 9}
        return any(reply["vote_granted"] for reply in await self.receive(port, "request_vote", term, **request))

    async def append(self, term, after, entries, commit=0):
        index, previous_term = after
        request = {"leader_id": "2", "request_id": 1, "prev_log_index": index, "prev_log_term": previous_term}
        entries = [{"term": each, "command": {}} for each in entries]
        [reply] = await self.receive(2, "append_entries", term, **request, entries=entries, commit_index=commit)
        return reply

    async def lead(self):
        self.state.to_candidate()
        await self.receive(2, "request_vote_response", self.state.storage.term, vote_granted=True)

    async def acknowledge(self, term, index):
        return await self.receive(2, "append_entries_response", term, success=True, last_log_index=index, request_id=0)


async def test_node_votes_once_in_a_term_also_after_a_restart_and_again_in_the_next():
    assert await Peer().grants_vote(2, term=1)
    restarted = Peer()
    assert not await restarted.grants_vote(3, term=1)
    assert await restarted.grants_vote(3, term=2)


async def test_election_needs_a_majority_of_distinct_voters_of_this_term():
    peer = Peer(members=4)
    peer.state.to_candidate()
    peer.state.to_candidate()
    for port, term in ((2, 2), (2, 2), (3, 1)):
        await peer.receive(port, "request_vote_response", term, vote_granted=True)
        assert peer.role == "Candidate"

    await peer.receive(3, "request_vote_response", 2, vote_granted=True)
    assert peer.role == "Leader"


async def test_entry_of_an_earlier_term_is_committed_only_with_one_of_this_term():
    peer = Peer()
    await peer.append(1, after=(0, 0), entries=[1])
    await peer.lead()
    peer.state.log.write(2, {})

    await peer.acknowledge(2, index=1)
    assert peer.state.log.commit_index == 0
    await peer.acknowledge(2, index=2)
    assert peer.state.log.commit_index == 2


async def test_follower_erases_only_conflicts_and_acknowledges_only_what_matches():
    peer = Peer()
    await peer.append(1, after=(0, 0), entries=[1, 1, 1])

    reply = await peer.append(2, after=(1, 1), entries=[], commit=3)
    assert (peer.terms, reply["last_log_index"], peer.state.log.commit_index) == ([1, 1, 1], 1, 1)
    await peer.append(2, after=(1, 1), entries=[2])
    assert peer.terms == Peer().terms == [1, 2]


async def test_leader_answers_a_repeated_reply_once_and_nothing_after_its_term():
    peer = Peer()
    await peer.lead()
    for _ in range(3):
        peer.state.log.write(1, {})
    assert len(await peer.acknowledge(1, index=1)) == 1
    assert await peer.acknowledge(1, index=1) == []

    peer.state.state.heartbeat()
    assert await peer.receive(2, "append_entries_response", 2, success=False) == []
    assert peer.role == "Follower"


async def test_leader_continues_after_the_last_entry_of_a_follower_that_lags():
    peer = Peer()
    await peer.append(1, after=(0, 0), entries=[1] * 9)
    assert (await peer.append(1, after=(20, 1), entries=[]))["last_log_index"] == 9
    await peer.lead()

    [request] = await peer.receive(2, "append_entries_response", 2, success=False, last_log_index=3, request_id=0)
    assert request["prev_log_index"] == 3
    await peer.acknowledge(2, index=6)
    assert await peer.acknowledge(2, index=4) == []


async def test_files_follow_a_changed_address(tmp_path):
    await Peer().append(1, after=(0, 0), entries=[1])
    for path in tmp_path.iterdir():
        path.rename(path.with_stem("10.0.0.1_7001"))

    adopt_files(tmp_path, f"{HOST}:1")
    assert (Peer().terms, Peer().state.storage.term) == ([1], 1)


async def test_vote_and_entry_are_durable_before_the_reply(monkeypatch):
    peer = Peer()
    synced = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda fd: synced.append((os.readlink(f"/proc/self/fd/{fd}"), len(peer.sent))))

    await peer.grants_vote(2, term=1)
    assert any(".storage" in path and not replies for path, replies in synced)
    await peer.append(1, after=(0, 0), entries=[1])
    assert synced[-1] == (peer.state.log.filename, 0)


async def test_log_continues_after_a_torn_write():
    peer = Peer()
    await peer.append(1, after=(0, 0), entries=[1])
    with Path(peer.state.log.filename).open("ab") as file:  # noqa: ASYNC230 - nothing else runs
        file.write(b'{"term":1,"comm')

    await Peer().append(1, after=(1, 1), entries=[1])
    assert Peer().terms == [1, 1]


async def test_largest_proposal_is_committed_over_udp(tmp_path):
    secret = tmp_path / "secret"
    secret.write_bytes(bytes(32))
    secret.chmod(0o600)
    port = free_ports(2)
    members = {name: Member(host=HOST, consensus_port=port + number) for number, name in enumerate("ab")}
    data = os.urandom(MAX_ENTRY_BYTES)
    committed = {"a": [], "b": []}

    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(30):
        engines = []
        for name in members:
            engine = RaftosEngine(
                node=name,
                cluster=Cluster(name="test", members=members),
                settings=Consensus(engine="raftos", raftos_secret=secret),
                directory=tmp_path / name,
                clock=system_clock,
                state_machine=SimpleNamespace(on_committed=committed[name].extend, on_role_change=lambda *_: None),
            )
            engines.append(await stack.enter_async_context(engine))
            import_raftos().configure({"on_leader": lambda: None})  # it is global

        while not any([await engine.propose(data) for engine in engines]):  # noqa: ASYNC110 - raftos has no event
            await asyncio.sleep(0.05)
        while not all(committed.values()):  # noqa: ASYNC110 - as above
            await asyncio.sleep(0.05)
    assert [[entry.data for entry in entries] for entries in committed.values()] == [[data], [data]]
