"""Full nodes reject the forged entries of a Byzantine leader, and continue without them."""

import msgspec
import pytest
from msgspec.structs import replace

from appliance.cluster.pki.request_signing import sign_request
from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.operator_requests import AddMember, RemoveMember, SignedRequest, SiteRequest
from appliance.protocol.settings import Privacy, Rounds
from tests.simulated.virtual.byzantine import ATTACKS, UNUSED_ADDRESS, Adversary, encode_entry, run_history
from tests.simulated.virtual.cluster import TOY, Cluster, running
from tests.simulated.virtual.credentials_helpers import run_pki
from tests.simulated.virtual.loop import on_virtual_time

SUM = Privacy(exchange="sum")
SAMPLE = [
    ("change", GlobalModel, "updates"),
    ("change", GlobalModel, "is_better"),
    ("change", MaskedSum, "members"),
    ("change", MaskedSum, "reports"),
    ("change", SignedRequest, "signature"),
    ("change", Membership, "voters"),
    ("change rollback", GlobalModel, "digest"),
    ("unrequested", None, "remove"),
    ("replay", GlobalModel, ""),
    ("reorder", AddMember, ""),
    ("anchors", None, "replace"),
    ("anchors", None, "impersonate"),
]
"""Covers each kind of attack. The command line plays all attacks."""


@pytest.mark.parametrize("seed", [ATTACKS.index(attack) for attack in SAMPLE])
def test_forged_entry_is_rejected_or_documented_as_unprotected(seed):
    result = run_history(seed)
    assert not result.failure, str(result)


async def compromise_leader(cluster: Cluster, round_: int = 1) -> Adversary:
    await cluster.wait_for_round(round_)
    await cluster.run(1)
    return Adversary(cluster, await cluster.wait_for_leader(), cluster.random)


def voters_seen_by_others(cluster, adversary):
    rafts = [node._services.consensus._raft for name, node in cluster.up.items() if name != adversary.name]
    return {tuple(sorted(raft.voters.voters)) for raft in rafts}


@pytest.mark.release
@on_virtual_time
async def test_leader_cannot_demote_voter_to_learner(tmp_path):
    async with running(tmp_path) as cluster:
        adversary = await compromise_leader(cluster)
        await adversary.propose(*adversary.unrequested("demote"))
        await cluster.until(lambda: any("not signing entry" in str(each) for each in cluster.faults().values()))
        await cluster.run_rounds(2)
        assert voters_seen_by_others(cluster, adversary) == {tuple(sorted(cluster.configs))}
        assert not cluster.faults()


@on_virtual_time
async def test_membership_payload_in_no_op_entry_is_rejected(tmp_path):
    async with running(tmp_path) as cluster:
        adversary = await compromise_leader(cluster)
        await adversary.propose(*adversary.unrequested("no-op"))
        await cluster.run_rounds(2)
        assert voters_seen_by_others(cluster, adversary) == {tuple(sorted(cluster.configs))}
        logs = [node._services.consensus._raft.log for node in cluster.up.values()]
        assert not [entry for log in logs for entry in log.entries(1, log.commit) if entry.kind == "no-op"]


@pytest.mark.release
@pytest.mark.parametrize("as_learner_first", [False, True])
@on_virtual_time
async def test_leader_cannot_add_nonexistent_voter(tmp_path, as_learner_first):
    """With a nonexistent fifth voter, the three honest nodes would have no quorum."""
    async with running(tmp_path, nodes=4) as cluster:
        adversary = await compromise_leader(cluster)
        voters = adversary.raft.voters.voters
        if as_learner_first:
            await adversary.propose(*adversary.unrequested("learner"))
            await cluster.run(0.15)
        await adversary.propose("members", encode_membership(Membership({**voters, "node9": UNUSED_ADDRESS}, {}, True)))
        await cluster.run(2)
        cluster.kill(adversary.name)
        await cluster.run_rounds(1)
        assert voters_seen_by_others(cluster, adversary) == {tuple(sorted(cluster.configs))}


@pytest.mark.parametrize("forgery", ["no updates", "fabricated sum"])
@on_virtual_time
async def test_model_without_genuine_masked_sum_is_not_committed(tmp_path, forgery):
    rounds = Rounds(interval_s=20.0, deadline_s=60.0)
    async with running(tmp_path, nodes=4, privacy=SUM, rounds=rounds) as cluster:
        adversary = await compromise_leader(cluster, 2)
        core, models = adversary.node._core, adversary.node._services.models
        head, names = core.lineage.head, tuple(sorted(cluster.configs))
        forged_digest = models.put(models.require(head.digest, "")[:-8] + bytes(8))
        core.on_model_stored(forged_digest, cluster.loop.time())
        entry = adversary.next_model(digest=forged_digest)
        if forgery == "fabricated sum":
            masked = MaskedSum(
                "toy", entry.round, core.term, core.node, head.digest, bytes(32), forged_digest, names, names, 4
            )
            await adversary.propose(*encode_entry(masked))
            await cluster.run(2)
            entry = replace(entry, roster=bytes(32), updates=4)
        await adversary.propose(*encode_entry(entry))
        await cluster.run_rounds(1)
        assert forged_digest not in {model.digest for model in cluster.lineage}


@pytest.mark.parametrize("field", ["auroc", "epsilon"])
@on_virtual_time
async def test_leader_cannot_alter_metrics_or_epsilon_of_secagg_round(tmp_path, field):
    task = msgspec.structs.replace(TOY, options={"classes": 2})
    async with running(tmp_path, nodes=4, privacy=SUM, task=task) as cluster:
        adversary = await compromise_leader(cluster, 2)

        def tamper(entry):
            if getattr(entry, "judged", None) is None:
                return None
            changes = {"judged": replace(entry.judged, auroc=0.987654)} if field == "auroc" else {"epsilon": 0.5}
            return [replace(entry, **changes)]

        adversary.intercept(tamper)
        await cluster.until(lambda: adversary.forged)
        await cluster.run_rounds(2)
        assert not [each for each in cluster.lineage if each.epsilon or (each.judged and each.judged.auroc == 0.987654)]


@on_virtual_time
async def test_request_signed_with_revoked_key_is_not_committed(tmp_path):
    async with running(tmp_path) as cluster:
        adversary = await compromise_leader(cluster)
        victim = min(cluster.configs.keys() - {adversary.name})
        stolen = cluster[victim]._services.credentials.identity
        cluster.kill(victim)
        run_pki("revoke", "--ca", cluster.folder / "c" / "ca", victim)
        for node in cluster.up.values():
            node.revoke((cluster.folder / "c" / "ca" / "revoked.pem").read_bytes())
        await adversary.propose(
            *encode_entry(sign_request(SiteRequest(bytes(16), victim, 1000, RemoveMember(victim)), stolen, "p2pfl"))
        )
        await cluster.run_rounds(2)
        assert not any(node.members().removals for node in cluster.up.values())
