"""Operator requests, which any node accepts and the leader executes, and the log entries that record them."""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.common.ids import Digest, NodeName, RequestId, Round, StudyName, Term, Version
from appliance.protocol.approval_terms import AllowedArguments, Note, Original, VariantCount
from appliance.protocol.base import decode_with
from appliance.protocol.data_reports import DataState
from appliance.protocol.members import MemberRecord
from appliance.protocol.model_metadata import WallTime
from appliance.protocol.settings import Host, Member, Port
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.transcript import Question


class _Request(Struct, frozen=True, forbid_unknown_fields=True, tag=True):
    pass


class StartStudy(_Request, frozen=True, tag="StartStudy"):
    """Append a study (a federated training job) to the queue.

    Attributes:
        first: the metadata of the study's initial model.
        members: the voters and demoted members, sorted, if the study names no sites. From protocol 3.
        variant_of: set if the site approves the study only as a variant. From protocol 4.
    """

    study: Study
    first: InitialModel
    members: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=1000)] | UnsetType = UNSET
    variant_of: Original | UnsetType = UNSET


class BeginTraining(_Request, frozen=True, tag="BeginTraining"):
    """Give a study whose script's sums have ended its initial model. ``digest`` is the study's. From protocol 8."""

    name: StudyName
    digest: Digest
    first: InitialModel


class AmendStudy(_Request, frozen=True, tag="AmendStudy"):
    """Propose other settings for a study. Its sites decide on them with ``SetApproval``. From protocol 8.

    Attributes:
        first: the study's ``InitialModel``, with the fingerprint, the metrics and the archive of the amended code.
        members: the voters and demoted members, sorted, if the settings name no sites.
    """

    study: Study
    first: InitialModel
    members: Annotated[tuple[NodeName, ...], Meta(max_length=1000)] = ()

    @property
    def name(self) -> StudyName:
        return self.study.name


class SetAmendment(_Request, frozen=True, tag="SetAmendment"):
    """Withdraw the amendment with this digest, or apply a decided one before the round has ended. From protocol 8."""

    name: StudyName
    digest: Digest
    to: Literal["apply", "withdraw"]


class SetApproval(_Request, frozen=True, tag="Decide"):
    """Approve a study on behalf of a site, or refuse it, which also withdraws an earlier approval.

    Attributes:
        digest: the digest of the study as the operator reviewed it. The request is rejected unless it is that of
            the study, or of its pending amendment.
        note: the operator's comment, which all members read. From protocol 4, like the next two.
        variants: the total number of variants that the approval covers; unchanged if unset.
        variant_of: set if the node decides by itself, because the site has approved this study's variants, or has
            withdrawn that approval.
        allowed_arguments: with ``variants``, the values that they may give a script's arguments. From protocol 7.
        allows_repeat: set if an operator agrees that the study's sums differ from earlier ones by only this site. It
            lasts until the site reverses its decision, or refuses without it. From protocol 8.
    """

    study: StudyName
    digest: Digest
    approves: bool
    note: Note | UnsetType = UNSET
    variants: VariantCount | UnsetType = UNSET
    variant_of: Original | UnsetType = UNSET
    allowed_arguments: AllowedArguments | UnsetType = UNSET
    allows_repeat: Literal[True] | UnsetType = UNSET


class SetStudyState(_Request, frozen=True, tag="Steer"):
    """Pause, resume or stop a study, or delete it with its models. ``to`` selects the operation.

    Attributes:
        differing: set if a leader stops an analysis because these sites have computed another question or result.
        digest: the study's digest, because a name can be reused. From protocol 3.
        spent: set if a node stops a private script's study because these sites have spent their privacy budgets.
        stepless: set if a node pauses a study because it needs these sites, whose training takes no step.
        questions: with ``differing``, two sites whose calls of ``federated_sum`` differ, with their questions.
        lacks_model: set if the starting node pauses a study because it can't create the initial model from the totals.
    """

    study: StudyName
    to: Literal["pause", "resume", "stop", "delete"]
    differing: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=1000)] | UnsetType = UNSET
    digest: Digest | UnsetType = UNSET
    spent: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=1000)] | UnsetType = UNSET
    stepless: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=1000)] | UnsetType = UNSET
    questions: Annotated[dict[NodeName, Question], Meta(min_length=2, max_length=2)] | UnsetType = UNSET
    lacks_model: Literal[True] | UnsetType = UNSET


class RemoveMember(_Request, frozen=True, omit_defaults=True, tag="RemoveMember"):
    """Remove a node from the cluster. The node itself must request it, or enough voters (``may_remove``).

    Attributes:
        wanted: True requests the removal; False withdraws this site's earlier request.
    """

    node: NodeName
    wanted: bool = True


class AddMember(_Request, frozen=True, tag="AddMember"):
    """Add a node to a cluster that has a shared CA."""

    node: NodeName
    host: Host
    mesh_port: Port = 7000
    consensus_port: Port = 7001

    @property
    def member(self) -> Member:
        """The node's network address."""
        return Member(host=self.host, mesh_port=self.mesh_port, consensus_port=self.consensus_port)


class Promote(_Request, frozen=True, tag="Promote"):
    """A learner's request to become a voter. Its signature proves that the node exists."""


class AdmitMember(_Request, frozen=True, tag="AdmitMember"):
    """Add a node with its own trust anchor. A majority of the voters must request the same record.

    Attributes:
        replaces: the node is a member already, and the record replaces its current one.
        wanted: False withdraws this site's earlier request about the node.
    """

    node: NodeName
    record: MemberRecord
    replaces: bool = False
    wanted: bool = True


class UpdateMember(_Request, frozen=True, tag="UpdateMember"):
    """Change the requesting member's own address, consensus key or intermediate CAs."""

    record: MemberRecord


class Demote(_Request, frozen=True, tag="Demote"):
    """A member's request to become a learner, because it was restored from a backup and may have forgotten votes."""


class AcceptAnchors(_Request, frozen=True, tag="AcceptAnchors"):
    """A member's consent to migrate from the shared CA to the membership with this ``Membership.key``."""

    key: Annotated[bytes, Meta(min_length=32, max_length=32)]


class AuthorizeRollback(_Request, frozen=True, tag="AuthorizeRollback"):
    """A member's authorization to roll a study back to an earlier model.

    Attributes:
        request: the id of the operator's ``RollBack`` request.
        study: the study's digest.
        version: the version of the model to restore.
    """

    request: RequestId
    study: Digest
    version: Version


class ReportData(_Request, frozen=True, tag="ReportData"):
    """A site's new data state. Its node commits the report before it sends an update from that data. From protocol 4.

    Attributes:
        digest: the study's digest.
        round: the round in which the work on that update began. The report is valid until the study's next sum or
            model. Before protocol 8, it was valid only in that round.
    """

    study: StudyName
    digest: Digest
    round: Round
    state: DataState


ProtocolNumber = Annotated[int, Meta(ge=1, le=1000)]


class AcceptProtocol(_Request, frozen=True, tag="AcceptProtocol"):
    """A member's confirmation that it supports a protocol version.

    It is valid only in the consensus term ``term``, because the member's software may be downgraded later.
    """

    protocol: ProtocolNumber
    term: Term


Change = (
    StartStudy
    | BeginTraining
    | AmendStudy
    | SetAmendment
    | SetApproval
    | SetStudyState
    | RemoveMember
    | AddMember
    | Promote
    | AuthorizeRollback
    | AcceptProtocol
    | AdmitMember
    | UpdateMember
    | Demote
    | AcceptAnchors
    | ReportData
)
"""The changes that a site can sign."""


class SiteRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A change requested by a site's operators, in the form that the site's node signs.

    Attributes:
        request: the request id.
        by: the requesting site.
        number: a per-site sequence number. It prevents replays of requests whose ids are no longer remembered.
    """

    request: RequestId
    by: NodeName
    number: Annotated[int, Meta(ge=1, lt=2**62)]
    change: Change


_site_request_decoder = msgspec.msgpack.Decoder(SiteRequest)


class SignedRequest(Struct, frozen=True, forbid_unknown_fields=True, tag="Demanded"):
    """A ``SiteRequest`` with its signature, as stored in the consensus log. A leader can't forge it.

    Attributes:
        at: the leader's wall-clock time, which the signature does not cover; 0 within a ``ProtocolUpgrade``.
        content: the encoded ``SiteRequest``.
        certificate: the certificate of the site's node (DER).
    """

    at: WallTime
    content: Annotated[bytes, Meta(max_length=200_000)]
    certificate: Annotated[bytes, Meta(max_length=8192)]
    signature: Annotated[bytes, Meta(max_length=80)]


def decode_site_request(signed: SignedRequest) -> SiteRequest:
    """Decode the request without verifying its signature. Raises RemoteError if it is malformed."""
    return decode_with(_site_request_decoder, signed.content, "malformed signed request")


class ProtocolUpgrade(Struct, frozen=True, forbid_unknown_fields=True, tag="ProtocolUpgrade"):
    """The log entry that activates a protocol version's rules and formats. It is irreversible.

    Attributes:
        signatures: each member's signed ``AcceptProtocol``; empty in a cluster founded with this version.
    """

    protocol: ProtocolNumber
    signatures: Annotated[dict[NodeName, SignedRequest], Meta(max_length=1000)]


class CommittedChange(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="Committed"):
    """A site's requested change, as the state machine applies it once it is committed.

    It is decoded from a ``SignedRequest``. Release 0.1 wrote it to the log directly, without a signature.

    Attributes:
        request: the request id.
        by: the node whose operator requested it.
        at: the leader's wall-clock time; informational, never compared.
        number: the sequence number of the ``SiteRequest``; 0 if there was none.
    """

    request: RequestId
    by: NodeName
    at: WallTime
    change: Change
    number: int = 0


class LegacyEntryPart(Struct, frozen=True, forbid_unknown_fields=True, tag="Part"):
    """A fragment of an encoded ``CommittedChange`` or ``GlobalModel`` that an earlier release split across log entries.

    This release reads such fragments, but never writes them.

    Attributes:
        request: the request id; 16 zero bytes for a model, since a leader proposes one model at a time.
        start: the fragment's byte offset.
    """

    request: RequestId
    start: Annotated[int, Meta(ge=0, lt=2**31)]
    is_last: bool
    content: bytes


OTHER_ROUND_IS_OPEN = "another study's round is open, so nothing was rolled back; retry"
"""The rejection of a ``RollBack`` that may succeed later."""
SUM_IS_COMMITTED = "a round of the study is just ending; try again"
"""The rejection of a ``SetAmendment`` that may succeed later."""


class RollBack(_Request, frozen=True, tag="RollBack"):
    """Roll a study back to an earlier model. Without ``study``, it is the one that has trained most recently."""

    version: Version
    study: StudyName | UnsetType = UNSET


class EnableBft(_Request, frozen=True, tag="Guard"):
    """Enable Byzantine fault tolerance, which increases the quorum. It is irreversible."""


class Finalize(_Request, frozen=True, tag="Finalize"):
    """Upgrade the cluster to this release's protocol. All members must sign, and none can be downgraded afterwards."""


Request = (
    StartStudy
    | BeginTraining
    | AmendStudy
    | SetAmendment
    | SetApproval
    | SetStudyState
    | RollBack
    | AddMember
    | RemoveMember
    | EnableBft
    | Finalize
    | AdmitMember
    | UpdateMember
)
