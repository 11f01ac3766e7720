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
"""The limit on a member's restores, for the same reason. Each changes the voters twice."""
MAX_EVENTS = 1000

EventKind = Literal["added", "removed", "replaced", "updated", "demoted", "migrated", "recovered"]


class MembershipEvent(Struct, frozen=True, forbid_unknown_fields=True):
    """A membership change that took effect.

    Attributes:
        node: the member concerned; empty for the migration from a shared CA.
        by: the members that asked for it.
        at: the leader's time of the last membership request before it.
        fingerprint: that of the member's new record, if it has an anchor.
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
        return (self.demotion_counts or {}).get(node, 0) < MAX_DEMOTIONS

    def admission_requesters(self) -> dict[AdmitMember, list[NodeName]]:
        """Return each pending admission or replacement with the members that asked for exactly that record."""
        requesters: dict[AdmitMember, list[NodeName]] = {}
        for by, requests in sorted(self.admissions.items()):
            for request in requests:
                requesters.setdefault(request, []).append(by)
        return requesters

    def add(self, by: NodeName, request: AdmitMember | UpdateMember | Demote | AcceptAnchors) -> None:
        """Record a committed request. It supersedes the member's earlier one about the same node."""
        match request:
            case AdmitMember():
                others = tuple(each for each in self.admissions.get(by, ()) if each.node != request.node)
                self.admissions[by] = (*others, request) if request.wanted else others
            case UpdateMember():
                self.updates[by] = request.record
            case Demote():
                self.demotions = tuple(sorted({*self.demotions, by}))
            case AcceptAnchors():
                self.acceptances[by] = request.key

    def record(self, kind: EventKind, node: str, by: Iterable[NodeName], record: MemberRecord | None = None) -> None:
        """Append a change to the history."""
        fingerprint = "" if record is None or record.anchor is None else member_fingerprint(node, record)
        event = MembershipEvent(kind, node, tuple(sorted(by)), self.requested_at, fingerprint)
        self.events = (*self.events[1 - MAX_EVENTS :], event)

    def on_membership(
        self, members: Mapping[NodeName, Address | MemberRecord], learners: Collection[NodeName], protocol: int
    ) -> set[NodeName]:
        """Record the requests that a new membership fulfils, and drop those that it makes obsolete.

        Return the members whose requests still count. Those under a replaced anchor, or under the shared CA before a
        migration, do not: whoever held that key may have forged them.
        """
        updated = {node for node, record in self.updates.items() if members.get(node) == record}
        for node in sorted(updated):
            self.record("updated", node, [node], self.updates.pop(node))
            self.update_counts[node] = self.update_counts.get(node, 0) + 1
        admitted = set()
        for request, requesters in self.admission_requesters().items():
            if members.get(request.node) == request.record and request.node not in updated:
                self.record("replaced" if request.replaces else "added", request.node, requesters, request.record)
                admitted.add(request.node)
        for node in sorted(self.added_by.keys() & members.keys()):
            self.record("added", node, [self.added_by.pop(node)])
        counts = dict(self.demotion_counts or {})
        for node in self.demotions:
            if node in learners:
                self.record("demoted", node, [node])
                counts[node] = counts.get(node, 0) + 1
        self.demoted = tuple(sorted(node for node in {*self.demoted, *self.demotions} if node in learners))
        valid = members.keys() - admitted
        if self.acceptances and any(isinstance(each, MemberRecord) and each.anchor for each in members.values()):
            self.record("migrated", "", self.acceptances)
            self.added_by, valid = {}, set()

        def is_pending(request: AdmitMember) -> bool:
            is_done = request.node in admitted or members.get(request.node) == request.record
            return not is_done and request.replaces == (request.node in members)

        self.admissions = {by: tuple(filter(is_pending, each)) for by, each in self.admissions.items() if by in valid}
        self.updates = {by: record for by, record in self.updates.items() if by in valid}
        self.update_counts = {by: count for by, count in self.update_counts.items() if by in valid}
        if protocol >= RESTORE_RULES_VERSION:
            self.demotion_counts = {by: count for by, count in counts.items() if by in valid} or UNSET
        self.demotions = tuple(by for by in self.demotions if by in valid and by not in learners)
        self.acceptances = {by: key for by, key in self.acceptances.items() if by in valid}
        return valid
