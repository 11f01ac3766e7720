"""Forgeries of a Byzantine node that has every key which its target has retired, including those of the shared CA.

A key is retired if neither of the target's last two voter sets has it.
"""

from appliance.cluster.raft.hash_chain import next_point
from appliance.cluster.raft.membership import Membership, decode_membership, encode_membership
from appliance.cluster.raft.messages import AppendEntries, CertifiedConfigChange, Entry, QuorumCertificate, Vote
from appliance.cluster.raft.quorum_certificates import encode_vote
from tests.simulated.raft.keys import VirtualKeys


def forge_with_retired_keys(target, attacker, rng):
    """Return messages that elect the attacker, and commit its entry or a membership that it controls."""
    history = target.voter_history
    voter_sets = [history.first, *(decode_membership(change.entry) for change in history.changes)]
    retired, current = voter_sets[:-2], voter_sets[-2:]
    if not retired or not all(each.is_anchored for each in current):
        return []
    old = rng.choice(retired)
    named = rng.choice([old, old, *current])
    keys = {
        name: old.consensus_key(name)
        for name in old.voters
        if all(each.consensus_key(name) != old.consensus_key(name) for each in current)
    }
    keys[attacker] = named.consensus_key(attacker)

    def certify(vote):
        content = encode_vote(vote)
        return QuorumCertificate(vote, {name: VirtualKeys(name).sign(content, key) for name, key in keys.items()})

    previous, term = target.log.last_point, target.term + 1
    entry = Entry(previous.index + 1, term, "leads", attacker.encode())
    point = next_point(previous, entry)
    takeover = Membership(dict.fromkeys(current[-1].voters, current[-1].entries[min(current[-1].voters)]), {}, True)
    change = Entry(point.index + 1, term, "members", encode_membership(takeover))
    return [
        certify(Vote("vote", named.key, previous, term, attacker)),
        AppendEntries(term, previous, named.key, (entry,), entry.index),
        certify(Vote("sure", named.key, point)),
        CertifiedConfigChange(point, change, (), certify(Vote("sure", named.key, next_point(point, change)))),
    ]
