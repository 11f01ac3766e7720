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
    voters, needed = deciding_members(membership, requests.demoted), requests_needed(membership, requests.demoted)
    for request, requesters in requests.admission_requesters().items():
        missing, fingerprint = needed - len(voters & set(requesters)), member_fingerprint(request.node, request.record)
        yield _request_view("replace" if request.replaces else "add", request.node, requesters, missing, fingerprint)
    for node, by in sorted(requests.added_by.items()):
        yield _request_view("add", node, [by], 0)
    for node, sites in sorted(studies.removals.items()):
        if sites and node in membership.names:
            missing = 0 if may_remove(node, sites, membership, requests.demoted) else needed - len(voters & set(sites))
            yield _request_view("remove", node, sites, missing)
    for key in sorted(set(requests.acceptances.values())):
        accepted = [name for name, each in requests.acceptances.items() if each == key]
        yield _request_view("migrate", "", accepted, len(voters - set(accepted)))


def _request_view(
    kind: MemberRequestKind, node: str, by: Collection[NodeName], missing: int, fingerprint: str = ""
) -> MemberRequestView:
    missing = max(missing, 0)
    rest = f"{missing} more must agree" if missing else "it is about to take effect"
    text = f"{format_names(by)} asked to {_REQUEST_TEXTS[kind].format(node=node)}; {rest}"
    command = f"p2pfl-node member {_COMMANDS[kind].format(node=node)}" if missing else ""
    return MemberRequestView(kind, node, sorted(by), missing, fingerprint, text, command)


def past_changes(studies: Studies) -> list[MemberChangeView]:
    """Return the changes that took effect, oldest first."""
    changes, migrating = [], set[str]()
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
        text, at = template.format(node=event.node, by=format_names(event.by or ["nobody"])), min(event.at, _LAST_DATE)
        changes.append(MemberChangeView(event.kind, event.node, list(event.by), at, event.fingerprint, text))
    return changes


def add_membership(status: Status, membership: Membership, studies: Studies) -> Status:
    """Return the status with the pending requests and recent changes. Its verdict mentions them."""
    requests, events = list(pending_requests(membership, studies)), studies.member_requests.events
    is_recent = bool(events) and events[-1].at > status.at - RECENT_S
    recent = [change for change in past_changes(studies) if change.at > status.at - RECENT_S] if is_recent else []
    # A member can change its own record often, which must not hide a removal or a recovery.
    shown = sorted(recent, key=lambda change: change.kind not in ("updated", "demoted"))[-MAX_RECENT_CHANGES:]
    verdict = status.verdict
    if requests:
        verdict += " A membership change is pending." if len(requests) == 1 else " Membership changes are pending."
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
    """Return the status of a node with its own trust anchor, which is not added by its name and address."""
    problems = [
        report(NOT_ADMITTED, stops=True, since_s=each.since_s, local=status.node)
        if each.kind == NOT_ADMITTED.kind
        else each
        for each in status.problems
    ]
    return msgspec.structs.replace(status, problems=problems)


def trust_notice(membership: Membership) -> str:
    """Return who can take over a cluster with a shared CA, or an empty string."""
    if len(membership.names) > 1 and not membership.is_anchored:
        return (
            "This cluster has a shared CA. Whoever holds its key can impersonate any member, and so take the cluster "
            "over. Between organisations, give each its own CA: docs/operations/consortium.md"
        )
    if names := [name for name, record in membership.anchored_records.items() if record.accepts_shared_ca]:
        return (
            f"The migration is not complete: the holder of the shared CA's key can still act as {format_names(names)}"
        )
    return ""
