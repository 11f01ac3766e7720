"""A request succeeds only if the node's own log shows it, whatever the leader replies."""

import pytest

from appliance.common.errors import OperatorError
from appliance.node.handlers.request_processor import RequestProcessor
from appliance.protocol.messages import ForwardedRequest
from appliance.protocol.operator_requests import AddMember, RemoveMember, RollBack, SetStudyState
from appliance.protocol.settings import Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request

STOP = SetStudyState("toy", "stop")
ADD = AddMember("node9", "127.0.0.1", 26998, 26999)
SETTINGS = {"nodes": 4, "rounds": Rounds(interval_s=600.0)}


@pytest.fixture(autouse=True)
def _short_timeout(monkeypatch):
    monkeypatch.setattr("appliance.node.handlers.operator_requests.REPLY_TIMEOUT_S", 5.0)


async def claim_success(*_):
    return ""


async def find_follower(cluster):
    await cluster.wait_for_round(1)
    return min(cluster.configs.keys() - {await cluster.wait_for_leader()})


async def assert_unconfirmed(cluster, site, *requests):
    for request in requests:
        with pytest.raises(OperatorError, match="did not confirm"):
            await submit_request(cluster, site, request)


@pytest.mark.release
@on_virtual_time
async def test_request_fails_if_leader_commits_nothing(tmp_path, monkeypatch):
    async with running(tmp_path, **SETTINGS) as cluster:
        site = await find_follower(cluster)
        monkeypatch.setattr(RequestProcessor, "execute", claim_success)
        removals = RemoveMember(site), RemoveMember(cluster.leader)
        await assert_unconfirmed(cluster, site, STOP, ADD, RollBack(0), *removals)


@on_virtual_time
async def test_request_fails_if_leader_commits_it_but_not_its_effect(tmp_path, monkeypatch):
    async with running(tmp_path, **SETTINGS) as cluster:
        site = await find_follower(cluster)
        monkeypatch.setattr(RequestProcessor, "_add_member", claim_success)
        monkeypatch.setattr(RequestProcessor, "_remove_member_if_agreed", claim_success)
        await assert_unconfirmed(cluster, site, ADD, RemoveMember(site))


@pytest.mark.parametrize("request_", [STOP, RollBack(0)])
@on_virtual_time
async def test_request_fails_if_leader_commits_its_own_under_the_same_id(tmp_path, monkeypatch, request_):
    execute = RequestProcessor.execute

    async def substitute(self, sender, message):
        if request_ == STOP or isinstance(message.request, RollBack):
            sender = cluster.leader
            signed = cluster[sender]._dispatcher.handlers.requests._sign(message.id, RemoveMember(sender, wanted=False))
            message = ForwardedRequest(message.id, signed)
        return await execute(self, sender, message)

    async with running(tmp_path, **SETTINGS) as cluster:
        site = await find_follower(cluster)
        monkeypatch.setattr(RequestProcessor, "execute", substitute)
        await assert_unconfirmed(cluster, site, request_)


@on_virtual_time
async def test_rejection_in_the_log_overrides_leaders_reply(tmp_path, monkeypatch):
    execute = RequestProcessor.execute

    async def hide_rejection(*arguments):
        await execute(*arguments)
        return ""

    async with running(tmp_path, **SETTINGS) as cluster:
        site = await find_follower(cluster)
        monkeypatch.setattr(RequestProcessor, "execute", hide_rejection)
        with pytest.raises(OperatorError, match="misspelt"):
            await submit_request(cluster, site, SetStudyState("misspelt", "stop"))


@on_virtual_time
async def test_requests_are_confirmed_by_a_snapshot(tmp_path, monkeypatch):
    execute = RequestProcessor.execute

    async def execute_unseen(self, sender, message):
        if sender != site:
            return await execute(self, sender, message)
        monkeypatch.setattr(RequestProcessor, "execute", execute)
        cluster.network.partition([site], sorted(cluster.configs.keys() - {site}))
        result = await execute(self, sender, message)
        for _ in range(10):
            await submit_request(cluster, cluster.leader, RemoveMember(site, wanted=False))
        cluster.network.reset_connections()  # or the entries in transit would arrive
        await cluster.run(4)
        cluster.network.heal()
        return result

    monkeypatch.undo()
    async with running(tmp_path, compact_after=4, **SETTINGS) as cluster:
        site = await find_follower(cluster)
        monkeypatch.setattr(RequestProcessor, "execute", execute_unseen)
        await submit_request(cluster, site, STOP)
        assert cluster.find_logs("restored a snapshot", site)
