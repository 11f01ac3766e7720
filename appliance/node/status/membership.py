"""Describes the membership for operators: pending requests and past changes, each with the members that asked."""

from collections.abc import Collection, Iterator

import msgspec

from appliance.cluster.raft.membership import Membership
from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.common.problems.cluster import NOT_ADMITTED
from appliance.federation.studies.state_machine import Studies
from appliance.federation.validation.membership import deciding_members, may_remove, requests_needed
from appliance.node.status.problem_views import report
from appliance.protocol.members import member_fingerprint
from appliance.sdk.views.members import MemberChangeView, MemberRequestKind, MemberRequestView
from appliance.sdk.views.status import Status

RECENT_S = 7 * 86_400.0
"""``status`` mentions a change for this long, so that an operator who looks once a week sees it."""
MAX_RECENT_CHANGES = 5
_LAST_DATE = 253_402_214_400.0
"""9999-12-31. A leader may claim a later time, which ``datetime`` can't represent."""

_ROUTINE_CHANGES = ("updated", "demoted")
_CHANGE_TEXTS = {
    "added": "{node} was added at the request of {by}",
    "removed": "{node} was removed at the request of {by}",
    "replaced": "The trust anchor of {node} was replaced at the request of {by}",
    "updated": "{node} changed its own address, consensus key or intermediate CAs",
    "demoted": "{node} was restored, and gave up its vote until it had caught up",
    "migrated": "The shared CA was replaced by own trust anchors at the request of {by}",
    "recovered": "{node} recovered the cluster alone, without a quorum of the former members",
}
_REQUEST_TEXTS = {
    "add": "add {node}",
    "replace": "replace the trust anchor of {node}",
    "remove": "remove {node}",
    "migrate": "replace the shared CA by own trust anchors",
}
_COMMANDS = {
    "add": "add {node}.member.json",
    "replace": "add --replace {node}.new.member.json",
    "remove": "remove {node}",
    "migrate": "join CLUSTER_FILE",
}


def pending_requests(membership: Membership, studies: Studies) -> Iterator[MemberRequestView]:
    """Yield the requested membership changes that have not taken effect."""
    requests = studies.member_requests
    voters = deciding_members(membership, requests.demoted)
    needed = requests_needed(membership, requests.demoted)

    for request, requesters in requests.admission_requesters().items():
        kind: MemberRequestKind = "replace" if request.replaces else "add"
        missing = needed - len(voters.intersection(requesters))
        fingerprint = member_fingerprint(request.node, request.record)
        yield _request_view(kind, request.node, by=requesters, missing=missing, fingerprint=fingerprint)

    for node, requester in sorted(requests.added_by.items()):
        yield _request_view("add", node, by=[requester], missing=0)

    for node, sites in sorted(studies.removals.items()):
        if sites and node in membership.names:
            if may_remove(node, sites, membership, requests.demoted):
                missing = 0
            else:
                missing = needed - len(voters.intersection(sites))
            yield _request_view("remove", node, by=sites, missing=missing)

    migrations = set(requests.acceptances.values())
    for migration in sorted(migrations):
        accepted_by = [member for member, accepted in requests.acceptances.items() if accepted == migration]
        missing = len(voters.difference(accepted_by))
        yield _request_view("migrate", node="", by=accepted_by, missing=missing)


def _request_view(
    kind: MemberRequestKind, node: str, by: Collection[NodeName], missing: int, fingerprint: str = ""
) -> MemberRequestView:
    """Build the view of a request that the members ``by`` have made, and to which ``missing`` more must agree."""
    missing = max(missing, 0)
    if missing:
        outlook = f"{missing} more must agree"
        arguments = _COMMANDS[kind].format(node=node)
        command = f"p2pfl-node member {arguments}"
    else:
        outlook = "it is about to take effect"
        command = ""

    action = _REQUEST_TEXTS[kind].format(node=node)
    text = f"{format_names(by)} asked to {action}; {outlook}"
    return MemberRequestView(
        kind=kind, node=node, by=sorted(by), missing=missing, fingerprint=fingerprint, text=text, command=command
    )


def past_changes(studies: Studies) -> list[MemberChangeView]:
    """Return the changes that took effect, oldest first."""
    changes = []
    migrating = set[str]()  # the members that have had no change since the migration from a shared CA
    for event in studies.member_requests.events:
        template = _CHANGE_TEXTS[event.kind]
        if event.kind == "migrated":
            migrating = set(event.by)
        elif event.kind == "updated" and event.node in migrating:  # a node's first update after the migration
            template = "{node} retired the shared CA for its name"
        elif event.kind == "updated" and not event.fingerprint:
            template = "{node} changed its own address"
        elif event.kind == "removed" and event.node in event.by:
            template = "{node} left at its own request"
        migrating.discard(event.node)

        requesters = format_names(event.by) if event.by else "nobody"
        text = template.format(node=event.node, by=requesters)
        at = min(event.at, _LAST_DATE)
        changes.append(
            MemberChangeView(
                kind=event.kind, node=event.node, by=list(event.by), at=at, fingerprint=event.fingerprint, text=text
            )
        )
    return changes


def add_membership(status: Status, membership: Membership, studies: Studies) -> Status:
    """Return the status with the pending requests and recent changes, and with a verdict that mentions them."""
    requests = list(pending_requests(membership, studies))

    events = studies.member_requests.events
    cutoff = status.at - RECENT_S
    recent = []
    if events and events[-1].at > cutoff:
        recent = [change for change in past_changes(studies) if change.at > cutoff]

    # Routine changes are dropped first. A member can make many of them, which must not hide a removal or a recovery.
    routine = [change for change in recent if change.kind in _ROUTINE_CHANGES]
    important = [change for change in recent if change.kind not in _ROUTINE_CHANGES]
    shown = (routine + important)[-MAX_RECENT_CHANGES:]

    verdict = status.verdict
    if len(requests) == 1:
        verdict += " A membership change is pending."
    elif requests:
        verdict += " Membership changes are pending."
    elif recent:
        verdict += " The membership changed recently."

    return msgspec.structs.replace(
        status,
        verdict=verdict,
        member_requests=requests,
        member_changes=[change for change in recent if change in shown],
        trust_notice=trust_notice(membership),
    )


def with_admission_remedy(status: Status) -> Status:
    """Return the status with the remedy for a node that has its own trust anchor and is not admitted yet.

    The usual remedy, to add the node by its name and address, does not apply to that node.
    """
    problems = []
    for problem in status.problems:
        if problem.kind == NOT_ADMITTED.kind:
            advised = report(NOT_ADMITTED, stops=True, since_s=problem.since_s, local=status.node)
            problems.append(msgspec.structs.replace(advised, is_duplicate=problem.is_duplicate))
        else:
            problems.append(problem)
    return msgspec.structs.replace(status, problems=problems)


def trust_notice(membership: Membership) -> str:
    """Return a warning about what the holder of the shared CA's key can do; "" if there is no such risk."""
    if len(membership.names) > 1 and not membership.is_anchored:
        return (
            "This cluster has a shared CA. Whoever holds its key can impersonate any member, and so take the cluster "
            "over. Between organizations, give each its own CA: docs/operations/consortium.md"
        )

    names = [name for name, record in membership.anchored_records.items() if record.accepts_shared_ca]
    if names:
        return (
            f"The migration is not complete: the holder of the shared CA's key can still act as {format_names(names)}"
        )
    return ""
