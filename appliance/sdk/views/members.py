"""The membership, its pending requests and its changes: ``/v1/members``."""

from typing import Literal

from msgspec import Struct

from appliance.common.ids import NodeName
from appliance.protocol.members import MemberRecord
from appliance.protocol.settings import Member

MemberRequestKind = Literal["add", "replace", "remove", "migrate"]


class MemberRequestView(Struct, frozen=True):
    """A requested membership change that has not taken effect.

    Attributes:
        node: the member concerned; empty for the migration from a shared CA.
        by: the members that have asked for it.
        missing: the number of further voters that must ask.
        fingerprint: that of the member file to be admitted, if any.
        command: the command with which another member agrees.
    """

    kind: MemberRequestKind
    node: str
    by: list[NodeName]
    missing: int
    fingerprint: str
    text: str
    command: str


class MemberChangeView(Struct, frozen=True):
    """A membership change that took effect.

    Attributes:
        kind: ``added``, ``removed``, ``replaced``, ``updated``, ``demoted``, ``migrated`` or ``recovered``.
        by: the members that asked for it.
        at: the leader's Unix time.
        fingerprint: that of the member's new record, if it has a trust anchor.
    """

    kind: str
    node: str
    by: list[NodeName]
    at: float
    fingerprint: str
    text: str


class MembersView(Struct, frozen=True):
    """The response of ``GET /v1/members``: the committed membership, with each node's address.

    Attributes:
        learners: new nodes that become voters once they have caught up.
        removals: for each member, the sites that have requested its removal.
        askers_needed: the number of sites that must request a member's removal, unless the member requests it itself.
            With trust anchors, an admission needs as many.
        requests, changes: the pending membership changes, and the past ones, oldest first.
        fingerprints, cluster_fingerprint: those of the members and of the cluster file; empty with a shared CA.
        record: this node's committed record, if it has a trust anchor.
        trust_notice: as in ``Status``.
    """

    voters: dict[NodeName, Member]
    learners: dict[NodeName, Member]
    removals: dict[NodeName, list[NodeName]] = {}
    askers_needed: int = 1
    requests: list[MemberRequestView] = []
    changes: list[MemberChangeView] = []
    fingerprints: dict[NodeName, str] = {}
    cluster_fingerprint: str = ""
    record: MemberRecord | None = None
    trust_notice: str = ""
