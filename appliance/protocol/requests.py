"""The requests that any node takes and only the leader can carry out, and what is committed of them."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import RemoteError
from appliance.common.ids import Digest, NodeName, RequestId, StudyName, Term, Version
from appliance.common.model_metadata import WallTime
from appliance.common.settings import Host, Member, Port
from appliance.common.study import FirstModel, Study

Why = Annotated[str, Meta(max_length=300)]


class _Request(Struct, frozen=True, forbid_unknown_fields=True, tag=True):
    pass


class StartStudy(_Request, frozen=True, tag="StartStudy"):
    """Put a study at the end of the queue."""

    study: Study
    first: FirstModel


class SetApproval(_Request, frozen=True, tag="Decide"):
    """A site approves a study, or refuses to take part (any more). ``digest``: of the study that its operator saw."""

    study: StudyName
    digest: Digest
    approves: bool


class SetStudyState(_Request, frozen=True, tag="Steer"):
    """Have a study pause, go on, or end; or delete it with its models."""

    study: StudyName
    to: Literal["pause", "resume", "stop", "delete"]


class RemoveMember(_Request, frozen=True, omit_defaults=True, tag="RemoveMember"):
    """Remove a node. It may ask itself; of the others, one more than may lie must ask.

    Attributes:
        wanted: False takes back what this site has asked for.
    """

    node: NodeName
    wanted: bool = True


class AddMember(_Request, frozen=True, tag="AddMember"):
    """Let a node join."""

    node: NodeName
    host: Host
    mesh_port: Port = 7000
    consensus_port: Port = 7001

    @property
    def member(self) -> Member:
        """Where the node is reached."""
        return Member(self.host, self.mesh_port, self.consensus_port)


class Promote(_Request, frozen=True, tag="Promote"):
    """A learner asks to become a voter. Its signature shows that the node exists."""


class AuthorizeRollback(_Request, frozen=True, tag="AuthorizeRollback"):
    """A member allows the rollback with the id ``request``. ``study``: the study's digest."""

    request: RequestId
    study: Digest
    version: Version


ProtocolNumber = Annotated[int, Meta(ge=1, le=1000)]


class AcceptProtocol(_Request, frozen=True, tag="AcceptProtocol"):
    """A member knows a protocol. It is valid for one term, because the member may go back to an earlier release."""

    protocol: ProtocolNumber
    term: Term


Change = (
    StartStudy | SetApproval | SetStudyState | RemoveMember | AddMember | Promote | AuthorizeRollback | AcceptProtocol
)
"""What a site signs."""


class SiteRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """What a site's operators want, as its node signs it.

    Attributes:
        number: larger than those of the site's earlier demands, so that nobody can replay a forgotten demand.
    """

    request: RequestId
    by: NodeName
    number: Annotated[int, Meta(ge=1, lt=2**62)]
    change: Change


_demand_decoder = msgspec.msgpack.Decoder(SiteRequest)


class SignedRequest(Struct, frozen=True, forbid_unknown_fields=True, tag="Demanded"):
    """A demand in the consensus log. No leader can make one up in a site's name.

    Attributes:
        at: the leader's wall clock; a record, never compared.
        content: the encoded ``SiteRequest``.
        certificate: of the site's node (DER).
    """

    at: WallTime
    content: Annotated[bytes, Meta(max_length=200_000)]
    certificate: Annotated[bytes, Meta(max_length=8192)]
    signature: Annotated[bytes, Meta(max_length=80)]


def read_demand(demanded: SignedRequest) -> SiteRequest:
    """Return the demand, without a check of its signature. Raises RemoteError if it can't be read."""
    try:
        return _demand_decoder.decode(demanded.content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        raise RemoteError("a demand that can't be read") from None


class ProtocolUpgrade(Struct, frozen=True, forbid_unknown_fields=True, tag="ProtocolUpgrade"):
    """The entry from which a protocol's rules and formats apply. It is irreversible.

    Attributes:
        signatures: each member's ``AcceptProtocol``; empty in a cluster that is founded with this protocol.
    """

    protocol: ProtocolNumber
    signatures: Annotated[dict[NodeName, SignedRequest], Meta(max_length=1000)]


class CommittedChange(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="Committed"):
    """A committed change. Version 0.1 wrote changes into the log in this form, without a signature.

    Attributes:
        by: the node whose operator asked for it.
        at: the leader's wall clock; a record, never compared.
        number: of the ``SiteRequest``, where there was one.
    """

    request: RequestId
    by: NodeName
    at: WallTime
    change: Change
    number: int = 0


class LegacyEntryPart(Struct, frozen=True, forbid_unknown_fields=True, tag="Part"):
    """A part of an encoded ``CommittedChange`` or ``GlobalModel``, as logs of earlier versions have them. Only read.

    Attributes:
        request: 16 zero bytes for a model: a leader proposes one at a time.
        start: of this part in the whole.
    """

    request: RequestId
    start: Annotated[int, Meta(ge=0, lt=2**31)]
    is_last: bool
    content: bytes


class RollBack(_Request, frozen=True, tag="RollBack"):
    """Go on from an earlier model of the study that trains now."""

    version: Version


class EnableBft(_Request, frozen=True, tag="Guard"):
    """Make the cluster withstand members that lie, for ever; from then on, more members must agree."""


class Finalize(_Request, frozen=True, tag="Finalize"):
    """Commit this release's protocol. All members must sign it, and none can go back to an earlier release then."""


Request = StartStudy | SetApproval | SetStudyState | RollBack | AddMember | RemoveMember | EnableBft | Finalize
