"""Checks the externally observable cluster invariants of docs/internals/architecture.md."""

import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING

from appliance.cluster.raft.membership import Membership, decode_membership
from appliance.cluster.raft.messages import Entry, Index
from appliance.cluster.raft.ready import Role
from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, StudyName, Term, Version
from appliance.federation.rounds.actions import Action
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.node import RunningNode
from appliance.protocol.model_metadata import GlobalModel, MaskedSum, WallTime
from appliance.protocol.operator_requests import CommittedChange
from tests.simulated.virtual.commits import CommitChecker
from tests.simulated.virtual.request_effects import RequestEffects, hash_studies

if TYPE_CHECKING:
    from tests.simulated.virtual.cluster import Cluster

STEP_DOWN_TIMEOUTS = 3
"""A leader that is cut off from the majority must step down within this many election timeouts.

After a long transfer, its ``CongestionGrace`` is added.
"""

StudyKey = tuple[StudyName, NodeName, WallTime]
"""Identifies a study. The name alone does not, because it can be reused after a deletion."""


class Invariants:
    """Records a cluster's history, and checks the current state against it.

    Attributes:
        lineage: the committed results of all studies: one model or final evaluation per round.
        lineages: the models of each study that is not deleted.
        abandoned_rounds: the rounds without a result, whose sums an upgrade has dropped.
        effects: the outcome of each operator request.
        commits: the checks at the moment of each commit.
        leaders: the leader of each term.
        disks_are_intact: False once a test has damaged files on purpose; see ``Cluster.allow_file_loss``.
        lost_models: the models that each node had before a restore.
    """

    def __init__(self, cluster: "Cluster") -> None:
        self._cluster = cluster
        self.abandoned_rounds = 0
        self.leaders: dict[Term, NodeName] = {}
        self.lineage: list[GlobalModel] = []
        self.lineages: dict[StudyKey, list[GlobalModel]] = {}
        self.effects = RequestEffects()
        self.commits = CommitChecker(cluster)
        self.disks_are_intact = True
        self.lost_models: set[tuple[NodeName, Digest]] = set()
        self.snapshot_receivers: set[NodeName] = set()
        self._majorities: dict[StudyKey, int] = {}
        self._majority_at_sum: dict[bytes, int] = {}
        """By cohort id: members may join before a masked sum is unmasked, and its quorum is not checked again."""
        self._sum_members: dict[tuple[StudyKey, Digest], tuple[NodeName, ...]] = {}
        self._memberships: dict[Index, Membership] = {}
        self._isolated_since: dict[NodeName, tuple[float, float]] = {}
        """For each leader that is cut off: since when, and its longest congestion grace in that time."""
        self._states: dict[Index, tuple[bytes, bytes]] = {}
        """By log index: the hashes of the committed entry and of the state of all studies after it."""
        self._state_hashes = {_hash(Studies().encode())}

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for name, node in self._cluster.up.items():
            self._check_leader(name, node)
        if self.disks_are_intact:
            for key in self.lineages:
                self._check_holders(key)

    def on_recovery(self, before: Studies, after: Studies) -> None:
        """Accept a recovered state, which must be a committed one except for membership requests and pauses."""
        assert _hash(before.encode()) in self._state_hashes
        self._state_hashes.add(_hash(after.encode()))
        before.removals, before.authorized, before.member_requests = {}, after.authorized, after.member_requests
        for name, state in after.by_name.items():
            if (before.by_name[name].state, state.state) == ("open", "paused"):
                before.by_name[name].state, before.by_name[name].state_reason = state.state, state.state_reason
        assert before.encode() == after.encode()

    def watch(self, name: NodeName, node: RunningNode) -> None:
        """Hook a node's role changes and applied entries, which periodic checks could miss."""
        observe, core = node._dispatcher.elections.observe, node._core
        commit, change, restore, all_committed = (
            core._apply_entry,
            core._apply_change,
            core.restore,
            core.on_entries_committed,
        )
        changed: tuple[RequestId, bytes] | None = None

        def watched(role: str, term: Term, leader: NodeName | None, at: float) -> None:
            if role == Role.LEADER.value and self.leaders.setdefault(term, name) != name:
                text = f"invariant 1: {self.leaders[term]} and {name} both lead term {term}"
                self._cluster.bugs.append(AssertionError(text))
            observe(role, term, leader, at)

        def watched_change(committed: CommittedChange, now: Monotonic) -> list[Action]:
            nonlocal changed
            changed = committed.request, hash_studies(core.studies)
            return change(committed, now)

        def watched_commit(entry: Entry, now: Monotonic) -> list[Action]:
            nonlocal changed
            changed = None
            actions = commit(entry, now)
            try:
                self._check_applied(name, entry, core.studies, changed)
            except AssertionError as error:  # the product would handle a raised error as its own failure
                self._cluster.bugs.append(error)
            return actions

        def watched_entries(entries: Sequence[Entry], now: Monotonic) -> list[Action]:
            self._memberships |= {e.index: decode_membership(e) for e in entries if e.kind == "members"}
            actions = all_committed(entries, now)
            if entries[-1].kind == "members":  # a membership change clears removal requests
                self._state_hashes.add(_hash(core.studies.encode()))
            return actions

        def watched_restore(state: bytes, now: Monotonic) -> list[Action]:
            if _hash(state) not in self._state_hashes:
                text = f"invariant 2: {name} restored a snapshot that was never committed"
                self._cluster.bugs.append(AssertionError(text))
            if core.leader is not None:
                self.snapshot_receivers.add(name)
            return restore(state, now)

        self.commits.watch(node)
        vars(node._dispatcher.elections)["observe"] = watched
        vars(core).update(_apply_entry=watched_commit, _apply_change=watched_change)
        vars(core).update(restore=watched_restore, on_entries_committed=watched_entries)

    def _check_leader(self, name: NodeName, node: RunningNode) -> None:
        if node._core.role is not Role.LEADER:
            self._isolated_since.pop(name, None)
            return
        voters = node._services.consensus.status().membership.voters.keys()
        reached = {peer for peer in voters & self._cluster.up.keys() if self._cluster.network.connects(name, peer)}
        if len(reached | {name}) > len(voters) // 2:
            self._isolated_since.pop(name, None)
            return
        now = self._cluster.loop.time()
        since, grace_s = self._isolated_since.get(name, (now, 0.0))
        grace_s = max(grace_s, node._dispatcher.handlers.transfers.reporter.congestion.seconds(Monotonic(now)))
        self._isolated_since[name] = since, grace_s
        isolated_s, limit_s = now - since, STEP_DOWN_TIMEOUTS * node._config.consensus.election_timeout_s + grace_s
        assert isolated_s < limit_s, f"invariant 6: {name} still leads, {isolated_s:.1f} s after it was cut off"

    # --- committed state ----------------------------------------------------------------------------------------------

    def _check_applied(
        self, name: NodeName, entry: Entry, studies: Studies, changed: tuple[RequestId, bytes] | None
    ) -> None:
        """Check that all nodes have the same studies after applying the same entry."""
        hashes = _hash(entry.data), _hash(studies.encode())
        first = self._states.setdefault(entry.index, hashes)
        assert first == hashes, f"invariant 2: the studies of {name} diverge after entry {entry.index}"
        if studies.masked_sum is not None and studies.masked_sum.roster not in self._majority_at_sum:
            self._majority_at_sum[studies.masked_sum.roster] = self._cluster.majority
            self._check_sum(studies.masked_sum, studies, entry.index)
        if hashes[1] in self._state_hashes:
            return  # unchanged, or already checked on another node
        self._state_hashes.add(hashes[1])
        if changed is not None:
            self.effects.applied(changed[0], studies, changed[1])
        lineages = {(s.study.name, s.started_by, s.started_at): self._check_study(s) for s in studies.by_name.values()}
        self.lineages = lineages

    def _sites_at(self, index: Index) -> set[NodeName]:
        """Return the nodes that have become voters before an entry, and have not been removed since."""
        sites: set[NodeName] = set()
        for at, membership in sorted(self._memberships.items()):
            if at < index:
                sites = sites & membership.names | membership.voters.keys()
        return sites

    def _check_sum(self, masked_sum: MaskedSum, studies: Studies, index: Index) -> None:
        """Check that all sums on a base model have the same sites: their difference would reveal one site's data.

        A later sum lacks exactly the sites that the log shows to refuse the study or to be amended out of it or, if
        it started before protocol 3, to be removed. An extension's updates do not repeat the final evaluation's sum.
        """
        state, members = studies.by_name[masked_sum.study], self._sites_at(index)
        key = masked_sum.study, state.started_by, state.started_at
        final = state.lineage.last_entry
        if final.is_tally and state.lineage.head.rolled_back_to is None:
            self._sum_members.pop((key, masked_sum.base), None)
        sites = self._sum_members.setdefault((key, masked_sum.base), masked_sum.members)
        if sites is not masked_sum.members:
            remaining = [site for site in sites if site in members or state.initial_sites]
            sites = tuple(site for site in remaining if state.approvals.get(site) is not False)
            sites = tuple(filter(state.study.includes, sites))
        if not state.study.kind.has_model:
            first = tuple(sorted(state.initial_sites or members))
            sites = self._sum_members.setdefault((key, ""), first)
            assert sites == masked_sum.members, f"an analysis of {sites} has a sum over {masked_sum.members}"
        trainers = state.study.training_sites(masked_sum.members)
        assert len(trainers) >= state.study.privacy.min_updates, f"invariant 12: only {trainers} train in a sum"
        assert sites == masked_sum.members or state.study.privacy.trusted_sites, f"two sums on {masked_sum.base}"
        unlisted = set(filter(state.study.includes, members)) - {*masked_sum.members, *masked_sum.absent}
        assert all(map(state.study.includes, masked_sum.members)), "a sum has a member that is not one of its sites"
        assert not unlisted, f"{unlisted} are neither in a sum nor absent"

    def _check_study(self, state: StudyState) -> list[GlobalModel]:
        key = state.study.name, state.started_by, state.started_at
        lineage = self.lineages.get(key, [])
        next_round = len(self.lineage) + self.abandoned_rounds
        last = state.lineage.entries[-1] if state.lineage.head else None
        if last is None or last.round < next_round:
            assert (last is None) == (not lineage), f"invariant 2: the lineage of {key} regressed"
            return lineage
        assert last.round == next_round, "invariant 2: a round has no result, or several"
        self.lineage.append(last)
        head = lineage[-1] if lineage else None
        base = None if head is None else head.digest
        if last.is_tally:
            assert head is not None
            assert (last.version, last.digest, last.base) == (head.version, base, base), "not an evaluation of the head"
            return lineage
        assert (last.version, last.base) == (len(lineage), base), f"invariant 2: {last} does not extend the lineage"
        self._majorities[key] = self._cluster.majority
        self._check_content(state, lineage, last)
        if last.request is not None:
            self.effects.rolled_back(last.request)
        lineage = [*lineage, last]
        assert list(state.lineage.models) == lineage, f"invariant 2: the lineage of {key} has changed"
        return lineage

    def _check_content(self, state: StudyState, lineage: list[GlobalModel], model: GlobalModel) -> None:
        """Check a newly committed model."""
        if model.rolled_back_to is not None:
            self._check_rollback(lineage, model, model.rolled_back_to)
        elif model.version:
            self._cluster.observer.check_model_inputs(model)
            study = state.study_in(model.round)
            rounds, min_updates = study.rounds, study.aggregation.min_updates
            majority = self._majority_at_sum.get(model.roster, self._cluster.majority)
            majority -= (len(study.validation_sites) + 1) // 2
            if initial_sites := study.privacy.sites or state.progress.members:  # no change of the members affects it
                majority = len(study.training_sites(initial_sites)) // 2 + 1
            quorum = len(state.fixed_sites) or max(rounds.quorum or majority, min_updates)
            assert model.updates >= quorum, f"round {model.round} closed with {model.updates} updates of {quorum}"
        else:
            assert model.digest == state.initial.digest, "the study starts with the wrong initial model"

    def _check_rollback(self, lineage: list[GlobalModel], model: GlobalModel, to: Version) -> None:
        """Check that a rollback has the digest of its target, has no updates, and undoes no operator's rollback."""
        assert model.digest == lineage[to].digest, "invariant 2: a rollback differs from its target"
        assert model.updates == 0, "invariant 4: a rollback has updates"
        if model.request is None:
            since = max((each.version for each in lineage if each.request is not None), default=0)
            assert model.digest in {each.digest for each in lineage[since:]}, "an operator's rollback is undone"

    def _check_holders(self, key: StudyKey) -> None:
        """Check that the latest model of a study is on a majority of disks."""
        if not self.lineages[key]:
            return
        model = self.lineages[key][-1]
        holders = [name for name in self._cluster.configs if self._cluster.has_model(name, model)]
        holders += [name for name, digest in self.lost_models if digest == model.digest and name not in holders]
        # A node that joined later only gets the latest model with the next round.
        needed = min(self._majorities[key], self._cluster.majority)
        assert len(holders) >= needed, f"invariant 3: only {holders} hold version {model.version} of {key[0]}"


def _hash(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()
