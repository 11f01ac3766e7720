"""Membership transitions with trust anchors: the migration, new keys, admissions, and the restore of a backup."""

import copy
import itertools
from collections import Counter

from appliance.cluster.raft.membership import Membership
from appliance.common.errors import OperatorError
from appliance.config.cluster_file import ClusterFile
from tests.simulated.raft.disk import Disk

POLL_INTERVAL_S = 0.2


def has_consortium(seed):
    """Return whether a seed has these transitions. The other seeds have disks that are replaced without notice."""
    return seed % 2 == 1


def starts_anchored(seed):
    return seed % 4 == 1


def count_transitions(sim):
    """Count the committed migrations, key changes and demotions."""
    counts = Counter()
    for old, new in itertools.pairwise(sim.checker.memberships):
        counts["migrations"] += new.is_anchored > old.is_anchored
        counts["key changes"] += old.is_anchored and old.voters.keys() == new.voters.keys() and old.key != new.key
        counts["demotions"] += bool(old.voters.keys() & new.learners.keys())
    return counts


class Consortium:
    """The operators of a simulated cluster, and what ``MembershipHandler`` does for a restored node."""

    def __init__(self, sim, rng, byzantine=frozenset()):
        self._sim, self._rng, self._byzantine = sim, rng, byzantine
        self._backups = {}
        self._loses_keys = not byzantine
        self._restores = itertools.count()
        sim.requests.unpromotable = sim.checker.abstaining

    def step(self):
        """Take a random action, or none."""
        sim, rng = self._sim, self._rng
        name = rng.choice(sim.names)
        match rng.choice(["key", "key", "disk", "disk", "disk", ""]):
            case "key" if not sim.checker.membership.is_anchored:
                sim.change_membership(self._migrate)
            case "key":
                sim.change_membership(lambda raft, now: self._change_key(name, raft, now))
            case "disk" if self._backups and rng.random() < 0.5:
                self._restore(rng.choice(sorted(self._backups)))
            case "disk" if name not in self._byzantine:
                self._backups.setdefault(name, copy.copy(sim.disks[name]))

    def join(self, name):
        """Like ``Simulator.join``. With trust anchors, a new node starts from the leader's export."""
        sim, leader = self._sim, self._sim.leader()
        if not sim.checker.membership.is_anchored:
            sim.join(name)
            return
        if name in sim.spare:
            try:
                history = leader and ClusterFile.from_history("demo", sim.raft(leader).voter_history).history
            except OperatorError:
                return  # the migration is not complete
            if not history:
                return
            sim.spare.remove(name)
            sim.names.append(name)
            sim.disks[name], sim.exported_changes[name] = Disk(history.first), history.changes
            sim.start(name)

        def admit(raft, now):
            members = raft.log.membership
            if name not in members.names:
                raft.propose_membership(members.with_record(name, sim.requests.new_record(name)), now)

        sim.change_membership(admit)

    def heal(self):
        """Give each node all of its keys."""
        self._loses_keys = False
        for missing in self._sim.missing_keys.values():
            missing.clear()
        for name in self._sim.running:
            self._sim.call(name, lambda _raft, _now: "its keys")  # a node without its key has no timer

    def _migrate(self, raft, now):
        requests = self._sim.requests
        records = {name: requests.new_record(name, accepts_shared_ca=True) for name in raft.log.membership.voters}
        migration = Membership(records, {}, True)
        requests.migrations.add(migration.key)
        raft.propose_membership(migration, now)

    def _change_key(self, name, raft, now):
        """Replace a member's key. Sometimes the new one is on another machine, so this node lacks it."""
        sim, members = self._sim, raft.log.membership
        migrating = [node for node, record in members.anchored_records.items() if record.accepts_shared_ca]
        name = min(migrating, default=name)
        if name in members.anchored_records:
            record = sim.requests.new_record(name)
            if self._loses_keys and self._rng.random() < 0.2:
                sim.missing_keys[name].add(record.consensus_key)
            raft.propose_membership(members.with_record(name, record), now)

    def _restore(self, name):
        """Restart a node from its backup at once, whether or not its peers can detect that.

        One node is restored at a time. The only voter is not, since no other node remembers its votes.
        """
        sim, backup = self._sim, self._backups.pop(name)
        voter_sets = (backup.voters, sim.checker.membership, *(disk.voters for disk in sim.disks.values()))
        if sim.checker.abstaining or any(each.voters.keys() == {name} for each in voter_sets):
            return
        if not self._may_demote(sim.checker.membership):
            return
        if any(sim.disks[voter].state.prepared_qc is None for voter in sim.checker.membership.voters.keys() - {name}):
            return  # that voter may wait for a leader too, as if it were erased, and both would count as crashed
        if name in sim.running:
            sim.crash(name)
        sim.rollbacks[name] += 1
        sim.disks[name] = backup
        sim.checker.on_rollback(name)
        sim.checker.abstaining.add(name)
        sim.requests.demotions.add(name)
        sim.start(name)
        self._rejoin(name, b"demote %d" % next(self._restores))

    def _may_demote(self, members):
        """Return whether the other voters alone tolerate the Byzantine ones."""
        return len(members.voters) > 3 * len(self._byzantine) + 1

    def _rejoin(self, name, request):
        """Commit the request and then the demotion. End the abstention once the node has applied both."""
        sim, leader = self._sim, self._sim.leader()
        index = next((entry.index for entry in sim.checker.committed if entry.data == request), None)
        if index is not None and name in sim.running and sim.running[name].commit >= index:
            members = sim.checker.memberships[sim.running[name].commit]
            if name in members.learners or (members.voters.keys() == {name} and leader == name):
                sim.checker.abstaining.remove(name)
                sim.call(name, lambda raft, _: raft.set_abstaining(abstains=False))
                return

        def demote(raft, now):
            members = raft.log.membership
            if name in members.voters and self._may_demote(members):
                raft.propose_membership(members.with_demoted(name), now)

        if index is not None:
            sim.change_membership(demote)
        elif leader is not None:
            sim.call(leader, lambda raft, now: raft.propose(request, now))
        sim.schedule(sim.now + POLL_INTERVAL_S, lambda: self._rejoin(name, request))
