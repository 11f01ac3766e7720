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
        by: the members that have asked for the change.
        missing: the number of further voters that must ask.
        fingerprint: the fingerprint of the member file to be admitted; empty if the change admits no file.
        text: the request, for display.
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
        by: the members that asked for the change.
        at: the Unix time of the change, by the leader's clock.
        fingerprint: the fingerprint of the member's new record, if that has a trust anchor; otherwise empty.
        text: the change, for display.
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
            With trust anchors, an admission needs the same number of requests.
        requests: the pending membership changes.
        changes: the past membership changes, oldest first.
        fingerprints: each member's fingerprint; empty with a shared CA.
        cluster_fingerprint: the fingerprint of the cluster file; empty with a shared CA.
        record: this node's committed record; None unless the node has its own trust anchor.
        trust_notice: with a shared CA, a text that says who can take over the cluster; otherwise empty.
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
