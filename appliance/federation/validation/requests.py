"""Validation rules for entries that carry members' signatures: requests, and the protocol upgrade."""

from msgspec import UNSET

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.federation.studies.state import StudyState
from appliance.federation.validation.context import Context
from appliance.federation.validation.membership import find_renewed_anchor, validate_membership_request
from appliance.federation.validation.verdicts import InvalidEntryError, require, wait_for
from appliance.protocol.operator_requests import (
    AcceptProtocol,
    AddMember,
    AuthorizeRollback,
    Change,
    Promote,
    ProtocolUpgrade,
    SetStudyState,
    SignedRequest,
    StartStudy,
    decode_site_request,
)
from appliance.protocol.versioning import (
    PROTOCOL_VERSION,
    SIGNED_CHANGES_VERSION,
    STUDY_SITES_VERSION,
    required_features,
)

MAX_SEQUENCE_GAP = 2**32
"""Without a limit, one request with a stolen key could use up a member's sequence numbers for good."""


def validate_request(signed: SignedRequest, context: Context) -> None:
    """Accept a member's signed request, unless it is a replay."""
    request = decode_site_request(signed)
    is_signed = context.local.is_signed_by(request.by, signed, context.membership)
    if not is_signed and (renewed := find_renewed_anchor(request, context.membership, context.studies.protocol)):
        is_signed = context.local.is_certified(signed, renewed)
    require(is_signed, "the requesting site has not signed it")
    require(request.by in context.membership.names, f"{request.by} is not a member of the cluster")
    require(not context.studies.is_replay(request.request, request.by, request.number), "the request is a replay")
    if context.studies.protocol >= SIGNED_CHANGES_VERSION:
        is_near = request.number <= context.studies.next_sequence_number(request.by) + MAX_SEQUENCE_GAP
        require(is_near, "its sequence number is too far ahead")
    # Protocol 1 has AddMember too, but only unsigned.
    required_protocol = max(
        [
            SIGNED_CHANGES_VERSION if isinstance(request.change, AddMember) else 1,
            *required_features(request.change).values(),
        ]
    )
    require(
        required_protocol <= context.studies.protocol,
        f"it needs protocol {required_protocol}; see p2pfl-node member finalize --help",
    )
    require(not isinstance(request.change, AcceptProtocol), "it is valid only as part of a protocol upgrade")
    is_learner = request.by in context.membership.learners
    require(is_learner or not isinstance(request.change, Promote), f"{request.by} is not a learner")
    validate_membership_request(request.by, request.change, context)
    if context.studies.protocol >= STUDY_SITES_VERSION:
        _validate_study_request(request.by, request.change, context)
    wait_for(context.local.is_current(signed), f"the certificate of {request.by} is revoked or expired")


def _validate_study_request(by: NodeName, change: Change, context: Context) -> None:
    studies = context.studies.by_name
    match change:
        case StartStudy(study, _, tuple(members)):
            is_current = members == tuple(sorted(context.sites)) and not study.privacy.sites
            require(is_current, "the members have changed meanwhile; start the study again")
        case SetStudyState(name, to, differing, digest) if name in studies:
            require(digest in (UNSET, studies[name].digest), f"another study has taken the name {name} meanwhile")
            # Only the leader sees that the sites of an analysis disagree, and it need not be one of them.
            if not (differing and to == "stop" and by == context.leader and not studies[name].study.kind.has_model):
                _require_control(by, to, studies[name], context)
        case AuthorizeRollback(study=digest):
            state = next((each for each in studies.values() if each.digest == digest), None)
            if state is None:
                raise InvalidEntryError("its study was deleted")
            _require_control(by, "roll back", state, context)


def _require_control(by: NodeName, verb: str, state: StudyState, context: Context) -> None:
    sites, name = state.controlling_sites(context.sites), state.study.name
    cause = "has refused" if state.approvals.get(by) is False else "has not approved"
    cause = cause if by in state.sites(context.sites) else "is not a site of"
    require(by in sites, f"{by} {cause} the study {name}, so it can't {verb} it; ask {format_names(sites, 'or')}")


def validate_upgrade(upgrade: ProtocolUpgrade, context: Context) -> None:
    """Accept a later protocol if all members have signed it in this term, or a new cluster is configured with it."""
    require(
        context.studies.protocol < upgrade.protocol <= PROTOCOL_VERSION, "the protocol is not newer, or is unknown here"
    )
    if context.awaits_protocol and not upgrade.signatures:
        require(upgrade.protocol == context.local.bootstrap_protocol, "the protocol differs from cluster.protocol")
        return
    require(
        upgrade.signatures.keys() == context.membership.names,
        "not all members have signed the protocol; in a new cluster, give all nodes the same cluster.protocol",
    )
    for node, signed in upgrade.signatures.items():
        require(signed.at == 0, f"the signature of {node} has a timestamp, which nobody has signed")
        require(context.local.is_signed_by(node, signed, context.membership), f"the signature of {node} is not valid")
        request = decode_site_request(signed)
        expected = node, AcceptProtocol(upgrade.protocol, context.term)
        require((request.by, request.change) == expected, f"{node} has not signed this protocol in this term")
        wait_for(context.local.is_current(signed), f"the certificate of {node} is revoked or expired")
