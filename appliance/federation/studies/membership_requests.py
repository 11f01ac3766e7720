"""The replicated record of requested membership changes, and of the changes that took effect (protocol 2)."""

from collections.abc import Collection, Iterable, Mapping
from typing import Literal

from msgspec import UNSET, Struct, UnsetType, structs

from appliance.common.ids import NodeName
from appliance.protocol.members import Address, MemberRecord, member_fingerprint
from appliance.protocol.model_metadata import WallTime
from appliance.protocol.operator_requests import AcceptAnchors, AdmitMember, Demote, UpdateMember
from appliance.protocol.versioning import RESTORE_RULES_VERSION

MAX_ADMISSIONS = 8
"""The limit on one member's pending requests to admit a node or to replace an anchor."""
MAX_UPDATES = 100
"""The limit on a member's changes to its own record, because every node keeps each of them for good."""
MAX_DEMOTIONS = MAX_UPDATES // 2
"""The limit on a member's restores. Each restore changes the voters twice, and every node keeps both changes."""
MAX_EVENTS = 1000

EventKind = Literal["added", "removed", "replaced", "updated", "demoted", "migrated", "recovered"]


class MembershipEvent(Struct, frozen=True, forbid_unknown_fields=True):
    """A membership change that took effect.

    Attributes:
        node: the member concerned; empty for the migration from a shared CA.
        by: the members that asked for the change.
        at: the leader's time of the last membership request before the change.
        fingerprint: the fingerprint of the member's new record; empty unless the record has an anchor.
    """

    kind: EventKind
    node: str
    by: tuple[NodeName, ...]
    at: WallTime
    fingerprint: str = ""


class MembershipRequests(Struct, forbid_unknown_fields=True):
    """Pending requests, each under the name of the member that signed it, and the latest ``MAX_EVENTS`` changes.

    Attributes:
        acceptances: the ``Membership.key`` to which each member agrees to migrate from the shared CA.
        demoted: the learners that were voters before a restore. They remain sites, and their requests count.
        demotion_counts: each member's demotions under protocol 3, since the others last admitted it.
        added_by: with a shared CA, the member that asked for each pending addition.
        requested_at: the leader's time of the latest membership request.
    """

    admissions: dict[NodeName, tuple[AdmitMember, ...]] = {}
    updates: dict[NodeName, MemberRecord] = {}
    update_counts: dict[NodeName, int] = {}
    demotions: tuple[NodeName, ...] = ()
    acceptances: dict[NodeName, bytes] = {}
    added_by: dict[NodeName, NodeName] = {}
    requested_at: WallTime = 0.0
    events: tuple[MembershipEvent, ...] = ()
    demoted: tuple[NodeName, ...] = ()
    demotion_counts: dict[NodeName, int] | UnsetType = UNSET

    def copy(self) -> "MembershipRequests":
        return structs.replace(
            self,
            admissions=dict(self.admissions),
            updates=dict(self.updates),
            update_counts=dict(self.update_counts),
            acceptances=dict(self.acceptances),
            added_by=dict(self.added_by),
        )

    def may_demote(self, node: NodeName) -> bool:
        counts = self.demotion_counts or {}
        return counts.get(node, 0) < MAX_DEMOTIONS

    def admission_requesters(self) -> dict[AdmitMember, list[NodeName]]:
        """Return each pending admission or replacement with the members that asked for exactly that record."""
        requesters: dict[AdmitMember, list[NodeName]] = {}
        for by, requests in sorted(self.admissions.items()):
            for request in requests:
                requesters.setdefault(request, []).append(by)
        return requesters

    def add(self, by: NodeName, request: AdmitMember | UpdateMember | Demote | AcceptAnchors) -> None:
        """Record a committed request. It supersedes the member's earlier request about the same node."""
        match request:
            case AdmitMember():
                admissions = [earlier for earlier in self.admissions.get(by, ()) if earlier.node != request.node]
                if request.wanted:
                    admissions.append(request)
                self.admissions[by] = tuple(admissions)
            case UpdateMember():
                self.updates[by] = request.record
            case Demote():
                self.demotions = tuple(sorted({*self.demotions, by}))
            case AcceptAnchors():
                self.acceptances[by] = request.key

    def record(self, kind: EventKind, node: str, by: Iterable[NodeName], record: MemberRecord | None = None) -> None:
        """Append a change to the history."""
        fingerprint = ""
        if record is not None and record.anchor is not None:
            fingerprint = member_fingerprint(node, record)

        event = MembershipEvent(
            kind=kind, node=node, by=tuple(sorted(by)), at=self.requested_at, fingerprint=fingerprint
        )
        events = (*self.events, event)
        self.events = events[-MAX_EVENTS:]

    def on_membership(
        self, members: Mapping[NodeName, Address | MemberRecord], learners: Collection[NodeName], protocol: int
    ) -> set[NodeName]:
        """Record the requests that a new membership fulfils, and drop the requests that it makes obsolete.

        Return the members whose requests still count. Requests that were signed under a replaced anchor, or under the
        shared CA before a migration, do not count: whoever held that key may have forged them.
        """
        updated = self._record_updates(members)
        admitted = self._record_admissions(members, updated)
        for node in sorted(self.added_by.keys() & members.keys()):
            requester = self.added_by.pop(node)
            self.record("added", node, by=[requester])
        demotion_counts = self._record_demotions(learners)

        signers = members.keys() - admitted
        if self.acceptances and _has_anchors(members):
            self.record("migrated", node="", by=self.acceptances)
            self.added_by = {}
            signers = set()

        self._drop_obsolete_admissions(members, admitted, signers)
        self.updates = {by: record for by, record in self.updates.items() if by in signers}
        self.update_counts = {by: count for by, count in self.update_counts.items() if by in signers}
        if protocol >= RESTORE_RULES_VERSION:
            retained_counts = {by: count for by, count in demotion_counts.items() if by in signers}
            self.demotion_counts = retained_counts or UNSET
        self.demotions = tuple(by for by in self.demotions if by in signers and by not in learners)
        self.acceptances = {by: key for by, key in self.acceptances.items() if by in signers}
        return signers

    def _record_updates(self, members: Mapping[NodeName, Address | MemberRecord]) -> set[NodeName]:
        """Record the members' changes to their own records that have taken effect, and return these members."""
        updated = {node for node, record in self.updates.items() if members.get(node) == record}
        for node in sorted(updated):
            record = self.updates.pop(node)
            self.record("updated", node, by=[node], record=record)
            self.update_counts[node] = self.update_counts.get(node, 0) + 1
        return updated

    def _record_admissions(
        self, members: Mapping[NodeName, Address | MemberRecord], updated: Collection[NodeName]
    ) -> set[NodeName]:
        """Record the admissions and replacements that have taken effect, and return the nodes concerned."""
        admitted = set()
        for request, requesters in self.admission_requesters().items():
            if members.get(request.node) == request.record and request.node not in updated:
                kind: EventKind = "replaced" if request.replaces else "added"
                self.record(kind, request.node, by=requesters, record=request.record)
                admitted.add(request.node)
        return admitted

    def _record_demotions(self, learners: Collection[NodeName]) -> dict[NodeName, int]:
        """Record the demotions that have taken effect, and return a copy of ``demotion_counts`` that includes them."""
        counts = dict(self.demotion_counts or {})
        for node in self.demotions:
            if node in learners:
                self.record("demoted", node, by=[node])
                counts[node] = counts.get(node, 0) + 1

        demoted = {*self.demoted, *self.demotions}.intersection(learners)
        self.demoted = tuple(sorted(demoted))
        return counts

    def _drop_obsolete_admissions(
        self,
        members: Mapping[NodeName, Address | MemberRecord],
        admitted: Collection[NodeName],
        signers: Collection[NodeName],
    ) -> None:
        """Keep only the admissions that ``signers`` have requested, and that can still take effect."""

        def is_pending(request: AdmitMember) -> bool:
            if request.node in admitted or members.get(request.node) == request.record:
                return False
            if request.replaces:
                return request.node in members
            return request.node not in members

        pending = {}
        for by, requests in self.admissions.items():
            if by in signers:
                pending[by] = tuple(filter(is_pending, requests))
        self.admissions = pending


def _has_anchors(members: Mapping[NodeName, Address | MemberRecord]) -> bool:
    """Return whether any member has its own trust anchor."""
    return any(isinstance(record, MemberRecord) and record.anchor for record in members.values())
