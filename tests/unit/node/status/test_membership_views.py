"""What the status says about pending and past membership changes."""

import msgspec

from appliance.federation.studies.state_machine import Studies
from appliance.node.status.membership import RECENT_S, add_membership
from tests.end_to_end.browser.scenes import healthy
from tests.memberships import make_membership

MEMBERS = make_membership("abcd")


def test_shared_ca_is_a_notice_that_leaves_the_health_alone() -> None:
    before = healthy()
    status = add_membership(before, MEMBERS, Studies())
    assert status.trust_notice
    assert msgspec.structs.replace(status, trust_notice="") == before


def test_pending_removal_names_who_asked_and_changes_the_verdict() -> None:
    studies = Studies()
    studies.removals = {"d": ["a"], "c": []}
    status = add_membership(healthy(), MEMBERS, studies)
    [request] = status.member_requests
    assert (request.node, request.by, request.missing, request.command) == ("d", ["a"], 1, "p2pfl-node member remove d")
    assert status.verdict != healthy().verdict


def test_removal_is_shown_for_a_week_however_many_updates_follow() -> None:
    studies, before = Studies(), healthy()
    studies.member_requests.requested_at = before.at
    studies.member_requests.record("removed", "e", ["a", "b"])
    for _ in range(20):
        studies.member_requests.record("updated", "a", ["a"])
    status = add_membership(before, MEMBERS, studies)
    assert (status.member_changes[0].node, status.member_changes[0].by) == ("e", ["a", "b"])
    assert status.verdict != before.verdict
    later = add_membership(msgspec.structs.replace(before, at=before.at + RECENT_S + 1), MEMBERS, studies)
    assert (later.member_changes, later.verdict) == ([], before.verdict)
