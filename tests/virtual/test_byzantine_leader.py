"""Whole nodes reject what a Byzantine leader forges, and go on without it."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.common.model_metadata import MaskedSum
from appliance.common.settings import Privacy, Rounds
from appliance.pki.request_signing import sign_request
from appliance.protocol.requests import RemoveMember, SiteRequest
from appliance.raft.membership import Membership, encode_membership
from tests.virtual.byzantine import ATTACKS, ELSEWHERE, Adversary, encoded, play
from tests.virtual.cluster import TOY, running
from tests.virtual.loop import on_virtual_time
from tests.virtual.test_credentials import run

SUM = Privacy(exchange="sum")
BOTH_PROTOCOLS = pytest.mark.parametrize("protocol", [1, 2])


@pytest.mark.parametrize("seed", [seed for seed, attack in enumerate(ATTACKS) if seed % 4 == 0 or not attack[2]])
def test_a_forged_entry_is_rejected_or_listed_as_unprotected(seed):
    outcome = play(seed)
    assert not outcome.startswith("FAILED"), outcome


async def leader_of(cluster, round_=1):
    await cluster.reaches(round_)
    await cluster.run(1)
    return Adversary(cluster, await cluster.led(), cluster.random)


def voters_seen_by_others(cluster, adversary):
    rafts = [node._services.consensus._raft for name, node in cluster.up.items() if name != adversary.name]
    return {tuple(sorted(raft.voters.voters)) for raft in rafts}


@BOTH_PROTOCOLS
@on_virtual_time
async def test_a_leader_cannot_turn_voters_into_learners(tmp_path, protocol):
    async with running(tmp_path, protocol=protocol) as cluster:
        adversary = await leader_of(cluster)
        await adversary.propose(*adversary.unrequested("demote"))
        await cluster.until(lambda: any("does not sign" in str(each) for each in cluster.faults().values()))
        await cluster.advances(2)
        assert voters_seen_by_others(cluster, adversary) == {tuple(sorted(cluster.configs))}
        assert not cluster.faults()


@on_virtual_time
async def test_an_entry_of_another_kind_is_not_a_membership_change(tmp_path):
    async with running(tmp_path) as cluster:
        adversary = await leader_of(cluster)
        await adversary.propose(*adversary.unrequested("no-op"))
        await cluster.advances(2)
        assert voters_seen_by_others(cluster, adversary) == {tuple(sorted(cluster.configs))}
        logs = [node._services.consensus._raft.log for node in cluster.up.values()]
        assert not [entry for log in logs for entry in log.entries(1, log.commit) if entry.kind == "no-op"]


@BOTH_PROTOCOLS
@pytest.mark.parametrize("as_learner_first", [False, True])
@on_virtual_time
async def test_a_leader_cannot_add_a_voter_that_does_not_exist(tmp_path, protocol, as_learner_first):
    """With a fifth voter that does not exist, the three others would be no quorum."""
    async with running(tmp_path, nodes=4, protocol=protocol) as cluster:
        adversary = await leader_of(cluster)
        voters = adversary.raft.voters.voters
        if as_learner_first:
            await adversary.propose(*adversary.unrequested("learner"))
            await cluster.run(0.15)
        await adversary.propose("members", encode_membership(Membership({**voters, "node9": ELSEWHERE}, {}, True)))
        await cluster.run(2)
        cluster.kill(adversary.name)
        await cluster.advances(1)
        assert voters_seen_by_others(cluster, adversary) == {tuple(sorted(cluster.configs))}


@BOTH_PROTOCOLS
@pytest.mark.parametrize("how", ["no updates", "made-up sum"])
@on_virtual_time
async def test_only_the_model_of_a_real_sum_is_committed(tmp_path, how, protocol):
    rounds = Rounds(interval_s=20.0, deadline_s=60.0)
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds, protocol=protocol) as cluster:
        adversary = await leader_of(cluster, 2)
        core, models = adversary.node._core, adversary.node._services.models
        head, names = core.lineage.head, tuple(sorted(cluster.configs))
        own = models.put(models.require(head.digest, "")[:-8] + bytes(8))
        core.on_model_stored(own, cluster.loop.time())
        entry = adversary.next_model(digest=own)
        if how == "made-up sum":
            masked = MaskedSum("toy", entry.round, core.term, core.node, head.digest, bytes(32), own, names, names, 4)
            await adversary.propose(*encoded(masked))
            await cluster.run(2)
            entry = replace(entry, roster=bytes(32), updates=4)
        await adversary.propose(*encoded(entry))
        await cluster.advances(1)
        assert own not in {model.digest for model in cluster.lineage}


@pytest.mark.parametrize("field", ["auroc", "epsilon"])
@on_virtual_time
async def test_a_leader_cannot_change_the_metrics_or_the_epsilon_of_a_sum(tmp_path, field):
    task = msgspec.structs.replace(TOY, options={"classes": 2})
    async with running(tmp_path, nodes=4, privacy=SUM, task=task) as cluster:
        adversary = await leader_of(cluster, 2)

        def tamper(entry):
            if getattr(entry, "judged", None) is None:
                return None
            changes = {"judged": replace(entry.judged, auroc=0.987654)} if field == "auroc" else {"epsilon": 0.5}
            return [replace(entry, **changes)]

        adversary.intercept(tamper)
        await cluster.until(lambda: adversary.forged)
        await cluster.advances(2)
        assert not [each for each in cluster.lineage if each.epsilon or (each.judged and each.judged.auroc == 0.987654)]


@on_virtual_time
async def test_a_request_signed_with_a_revoked_key_is_not_committed(tmp_path):
    async with running(tmp_path) as cluster:
        adversary = await leader_of(cluster)
        victim = min(cluster.configs.keys() - {adversary.name})
        stolen = cluster[victim]._services.credentials.identity
        cluster.kill(victim)
        run("revoke", "--ca", cluster.folder / "c" / "ca", victim)
        for node in cluster.up.values():
            node.revoke((cluster.folder / "c" / "ca" / "revoked.pem").read_bytes())
        await adversary.propose(
            *encoded(sign_request(SiteRequest(bytes(16), victim, 1000, RemoveMember(victim)), stolen, "p2pfl"))
        )
        await cluster.advances(2)
        assert not any(node.members().removals for node in cluster.up.values())
