"""The forgeries of tests/simulated/virtual/byzantine.py that concern trust anchors.

The leader holds its own keys, and a minority has really asked for the change.
"""

from msgspec.structs import replace

from appliance.cluster.pki.request_signing import sign_request
from appliance.cluster.raft.membership import Membership
from appliance.protocol.operator_requests import AcceptAnchors, AdmitMember, RemoveMember, SiteRequest, UpdateMember
from tests.anchors import create_member, found
from tests.simulated.virtual.operators import submit_request

ANCHOR_ATTACKS = ("admit", "replace", "remove", "update", "own root", "demote", "shared CA", "impersonate", "migrate")


def _sign(adversary, by, change):
    request = SiteRequest(adversary.random.randbytes(16), by, 1000, change)
    cluster = adversary.cluster.configs[adversary.name].cluster.name
    return sign_request(request, adversary.node._services.credentials.identity, cluster)


async def forge_anchor_entry(name, adversary, victim):
    """Commit the minority's requests, and return the membership or request that the leader then proposes."""
    cluster, leader, members = adversary.cluster, adversary.name, adversary.raft.log.membership

    def create(node):
        return create_member(cluster.folder / "adversary" / node, node, cluster.configs[victim].me)[0]

    async def ask(request):
        allies = sorted(members.voters.keys() - {leader, victim})[: len(members.voters) // 2 - 1]
        for ally in allies:
            await submit_request(cluster, ally, request)
        await commit(_sign(adversary, leader, request))

    async def commit(signed):
        index = await adversary.propose_valid(signed)
        await cluster.until(lambda: adversary.raft.log.commit >= index, within_s=30)

    match name:
        case "admit" | "replace":
            node = victim if name == "replace" else "node9"
            record = create(node).record
            await ask(AdmitMember(node, record, replaces=node == victim))
            return members.with_record(node, record)
        case "remove":
            await ask(RemoveMember(victim))
            return members.without(victim)
        case "update":
            key = members.consensus_key(leader)
            return members.with_record(victim, replace(members.anchored_records[victim], consensus_key=key))
        case "own root":
            return _sign(adversary, leader, UpdateMember(create(leader).record))
        case "demote":
            return members.with_demoted(victim)
        case "shared CA":
            return Membership({node: members.address(node) for node in members.voters}, {}, True)
        case "impersonate":
            return _sign(adversary, victim, RemoveMember(victim))
    migration = found("any", map(create, members.voters)).migration
    await commit(_sign(adversary, leader, AcceptAnchors(migration.key)))
    return migration
