"""Validation rules for membership changes, and for the requests that authorize them."""

from collections.abc import Collection, Iterator

from appliance.cluster.raft.membership import Membership, check_size
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.quorum import max_byzantine
from appliance.federation.studies.membership_requests import (
    MAX_ADMISSIONS,
    MAX_DEMOTIONS,
    MAX_UPDATES,
    MembershipRequests,
)
from appliance.federation.validation.context import Context
from appliance.federation.validation.verdicts import InvalidEntryError, require, wait_for
from appliance.protocol.members import Anchor, MemberRecord, parse_address
from appliance.protocol.operator_requests import (
    AcceptAnchors,
    AddMember,
    AdmitMember,
    Change,
    Demote,
    RemoveMember,
    SiteRequest,
    UpdateMember,
)
from appliance.protocol.versioning import NEW_INTERMEDIATE_VERSION, SIGNED_CHANGES_VERSION


def validate_membership(new: Membership, context: Context) -> None:
    """Accept the initial membership, the switch to BFT mode, or one change that enough members have requested."""
    old, authorized = context.membership, context.studies.authorized
    if context.is_bootstrap:
        # With a shared CA, sites may reach a node at different addresses, and local configuration has precedence.
        is_plain = new.is_anchored or all(isinstance(address, str) for address in new.voters.values())
        require(new.key == old.key and is_plain and not new.learners, "the initial members differ from cluster.members")
        return
    require(not context.awaits_protocol, "the cluster's protocol must be committed first")
    if new != old and new in requested_changes(old, context.studies.member_requests, migration=new):
        _validate_records(new, context)
        return
    needs_signature = context.studies.protocol >= SIGNED_CHANGES_VERSION
    if added := new.names - old.names:
        node = min(added)
        require(not old.is_anchored, f"too few members asked to add {node}")
        expected = Membership(old.voters, {**old.learners, node: new.address(node)}, old.guarded)
        require(
            not needs_signature or authorized.additions.get(node) == new.address(node), f"no member asked to add {node}"
        )
    elif removed := old.names - new.names:
        node = min(removed)
        require(set(old.voters) != {node}, f"{node} is the last voter")
        expected = old.without(node)
        requested_by = context.studies.removals.get(node, ())
        is_requested = may_remove(node, requested_by, old, context.studies.member_requests.demoted)
        require(is_requested, f"too few members asked to remove {node}")
    elif promoted := new.voters.keys() & old.learners.keys():
        node = min(promoted)
        expected = old.with_promoted(node)
        require(not needs_signature or node in authorized.promotions, f"{node} has not asked to become a voter")
        is_live = node == context.local.node or node in context.local.live
        wait_for(needs_signature or is_live, f"this node can't reach {node}, which is to become a voter")
    else:
        require(not old.guarded, "it adds, promotes or removes no member, and nobody may make this change alone")
        expected = Membership(old.voters, old.learners, True)
    require(new == expected, "it is not a single addition, promotion or removal")


def deciding_members(membership: Membership, demoted: Collection[NodeName] = ()) -> set[NodeName]:
    """Return the members whose requests count: the voters, and those that are learners only because of a restore."""
    return membership.voters.keys() | (membership.learners.keys() & set(demoted))


def requests_needed(membership: Membership, demoted: Collection[NodeName] = ()) -> int:
    """Return how many members must ask to remove another or, with trust anchors, to admit or replace one.

    With anchors it is a majority, since a minority could otherwise make itself the majority. With a shared CA, f + 1.
    """
    count = len(deciding_members(membership, demoted))
    return 1 + (count // 2 if membership.is_anchored else max_byzantine(count) * membership.guarded)


def may_remove(
    node: NodeName, requested_by: Collection[NodeName], membership: Membership, demoted: Collection[NodeName] = ()
) -> bool:
    """Return whether a member asked to leave, or enough others asked to remove it (shared CA: one for a new node)."""
    deciding = deciding_members(membership, demoted)
    needed = requests_needed(membership, demoted) if membership.is_anchored or node in deciding else 1
    return node in requested_by or len(deciding & set(requested_by)) >= needed


def requested_changes(
    old: Membership, requests: MembershipRequests, migration: Membership | None
) -> Iterator[Membership]:
    """Yield each membership to which the committed requests authorize a step.

    ``migration`` is the membership with trust anchors that is to replace the shared CA, if the caller knows one.
    """
    deciding, needed = deciding_members(old, requests.demoted), requests_needed(old, requests.demoted)
    for request, requesters in requests.admission_requesters().items():
        is_applicable = old.is_anchored and request.replaces == (request.node in old.names)
        if is_applicable and len(deciding & set(requesters)) >= needed:
            yield old.with_record(request.node, request.record)
    for node, record in sorted(requests.updates.items()):
        if node in old.names and _may_update(old, node, record):
            yield old.with_record(node, record)
    for node in requests.demotions:
        if node in old.voters and len(old.voters) > 1:
            yield old.with_demoted(node)
    if (
        migration is not None
        and old.can_migrate_to(migration)
        and all(requests.acceptances.get(node) == migration.key for node in old.voters)
    ):
        yield migration


def _may_update(old: Membership, node: NodeName, record: MemberRecord) -> bool:
    """Return whether a member may give itself this record: it keeps its root of trust, and so who controls it."""
    current = old.anchor(node)
    if current is None or record.anchor is None:
        return current is None and record == MemberRecord(record.address)
    return current.has_same_root(record.anchor) and not record.accepts_shared_ca


def find_renewed_anchor(request: SiteRequest, membership: Membership, protocol: int) -> Anchor | None:
    """Return the anchor that a member's request asks for, if only its intermediates are new.

    That anchor certifies the request too, since the member's certificate under the committed one may have expired.
    """
    current, change = membership.anchored_records.get(request.by), request.change
    if protocol < NEW_INTERMEDIATE_VERSION or current is None or not isinstance(change, UpdateMember):
        return None
    is_same = (change.record.address, change.record.consensus_key) == (current.address, current.consensus_key)
    return change.record.anchor if is_same and _may_update(membership, request.by, change.record) else None


def validate_membership_request(by: NodeName, change: Change, context: Context) -> None:
    """Reject a member's request for a membership change that could never take effect. Others pass."""
    old, requests = context.membership, context.studies.member_requests
    match change:
        case AddMember():
            remedy = "p2pfl-node member add FILE, with the new member's member file"
            require(not old.is_anchored, f"each member of this cluster has its own trust anchor: {remedy}")
        case AdmitMember(node, record, replaces, wanted) if wanted:
            require(old.is_anchored, "this cluster has a shared CA: p2pfl-node member add NODE --host HOST")
            require(by in deciding_members(old, requests.demoted), f"{by} is not a voter yet")
            require(replaces == (node in old.names), f"{node} is {'not' if replaces else 'already'} a member")
            require(record.anchor is not None and not record.accepts_shared_ca, f"{node} has no trust anchor")
            pending = {each.node for each in requests.admissions.get(by, ())} | {node}
            require(len(pending) <= MAX_ADMISSIONS, f"{by} has {MAX_ADMISSIONS} pending requests; withdraw one first")
            _validate_new_record(node, record, context)
        case RemoveMember(node, wanted) if wanted and context.studies.protocol >= SIGNED_CHANGES_VERSION:
            require(node in old.names, f"{node} is not a member of the cluster")
        case UpdateMember(record):
            remedy = "a majority of the members must ask: p2pfl-node member add --replace FILE"
            require(_may_update(old, by, record), f"it changes the trust anchor of {by}, for which {remedy}")
            is_within_limit = requests.update_counts.get(by, 0) < MAX_UPDATES
            require(is_within_limit, f"{by} has changed its record {MAX_UPDATES} times, so {remedy}")
            _validate_new_record(by, record, context)
        case Demote():
            require(set(old.voters) != {by}, f"{by} is the last voter")
            problem = find_demotion_error(by, old, requests)
            require(not problem, problem)
        case AcceptAnchors():
            require(not old.is_anchored, "the members already have their own trust anchors")


def find_demotion_error(node: NodeName, membership: Membership, requests: MembershipRequests) -> str:
    """Return the remedy if a voter has used up its demotions. A promotion needs no limit: each follows a demotion."""
    if node not in membership.voters or requests.may_demote(node):
        return ""
    remedy = (
        "a majority of the members must replace its trust anchor: p2pfl-node member create --replace"
        if membership.is_anchored
        else "the others must remove it, and add it again: p2pfl-node member remove NODE"
    )
    return f"{node} has reached the limit of {MAX_DEMOTIONS} restores, and can't vote; {remedy}"


def _validate_new_record(node: NodeName, record: MemberRecord, context: Context) -> None:
    parse_address(record.address)
    new = context.membership.with_record(node, record)
    require(new != context.membership, f"{node} already has this record")
    _validate_records(new, context)


def _validate_records(new: Membership, context: Context) -> None:
    try:
        check_size(new)
    except OperatorError as error:
        raise InvalidEntryError(str(error)) from None
    problem = context.local.find_anchor_error(new.anchored_records)
    require(not problem, problem)
