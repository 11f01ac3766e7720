"""Requests for membership changes, from their commit to the change that uses them up."""

import itertools
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from appliance.federation.studies.membership_requests import MAX_ADMISSIONS, MAX_DEMOTIONS, MAX_UPDATES
from appliance.federation.studies.state_machine import Studies
from appliance.federation.validation.membership import requested_changes
from appliance.protocol.members import MemberRecord
from appliance.protocol.operator_requests import (
    AcceptAnchors,
    AdmitMember,
    Demote,
    Promote,
    RemoveMember,
    UpdateMember,
)
from tests.memberships import make_membership
from tests.unit.federation.validation.anchored_log import AnchoredLog, anchored, record, signed_under

NEWCOMER = AdmitMember("x", record("x"))
MIGRATION = anchored("abcd", accepts_shared_ca=True)


def replacement(node):
    return AdmitMember(node, record(node, f"new {node}"), replaces=True)


def result(log, request):
    """Return the membership that a request asks for."""
    if isinstance(request, RemoveMember):
        return log.membership.without(request.node)
    return log.membership.with_record(request.node, request.record)


def execute(log, members, request):
    assert log.ask(members, request)
    assert log.append(result(log, request))


def demote(log, node):
    assert log.ask(node, Demote())
    assert log.append(log.membership.with_demoted(node))


@pytest.mark.parametrize(("size", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
@pytest.mark.parametrize("request_", [NEWCOMER, replacement("l"), RemoveMember("l")], ids=["add", "replace", "remove"])
def test_change_needs_majority_of_voters(size, needed, request_):
    log = AnchoredLog(anchored("abcdefg"[:size], "lm"))
    log.ask("m", request_)
    for by in "abcdefg"[:needed]:
        assert not log.accepts(result(log, request_))
        assert log.ask(by * 2, request_)
    assert log.append(result(log, request_))


@pytest.mark.parametrize("size", range(2, 8))
@pytest.mark.parametrize("request_", [NEWCOMER, replacement("a"), RemoveMember("a")], ids=["add", "replace", "remove"])
def test_half_of_members_gain_no_majority_when_another_is_restored(size, request_):
    log = AnchoredLog(anchored("abcdefg"[:size]))
    half = "abcdefg"[1 : 1 + size // 2]
    assert log.ask(half, request_)
    demote(log, "a")
    assert not log.accepts(result(log, request_))
    execute(log, "a", request_)


def test_requests_for_different_records_do_not_add_up():
    log = AnchoredLog(anchored("abcd"))
    records = [record("x"), record("x", host="other"), record("x", key=b"other"), record("x", "other")]
    for by, each in zip("abcd", records, strict=True):
        assert log.ask(by, AdmitMember("x", each))
    assert not any(log.accepts(log.membership.with_record("x", each)) for each in records)
    execute(log, "bc", NEWCOMER)
    assert log.events == [("added", "x", "abc")]
    assert not log.requests.admission_requesters()


@pytest.mark.parametrize("request_", [NEWCOMER, replacement("d"), RemoveMember("d")])
def test_withdrawn_request_does_not_count(request_):
    log = AnchoredLog(anchored("abcd"))
    assert log.ask("abc", request_)
    assert log.ask("b", replace(request_, wanted=False))
    assert not log.accepts(result(log, request_))


def test_used_requests_cannot_be_replayed():
    log = AnchoredLog(anchored("abc"))
    requests = [log.sign(by, NEWCOMER) for by in "ab"]
    assert all(map(log.append, requests))
    assert log.append(result(log, NEWCOMER))
    execute(log, "x", RemoveMember("x"))
    assert not any(map(log.append, requests))
    assert not log.accepts(result(log, NEWCOMER))
    assert log.events == [("added", "x", "ab"), ("removed", "x", "x")]


def test_used_update_and_demotion_cannot_be_repeated():
    log = AnchoredLog(anchored("abcd"))
    for key in (b"first", b"second"):
        assert log.ask("a", UpdateMember(record("a", key=key)))
        assert log.append(log.membership.with_record("a", record("a", key=key)))
    assert not log.accepts(log.membership.with_record("a", record("a", key=b"first")))
    demote(log, "a")
    assert log.ask("a", Promote())
    assert log.append(log.membership.with_promoted("a"))
    assert not log.accepts(log.membership.with_demoted("a"))


@pytest.mark.parametrize("pending", [NEWCOMER, RemoveMember("c")], ids=["add", "remove"])
@pytest.mark.parametrize("is_removed", [False, True])
def test_requests_of_replaced_or_readmitted_member_lapse(pending, is_removed):
    log = AnchoredLog(anchored("abcde"))
    assert log.ask("abe", pending)
    if is_removed:
        execute(log, "abc", RemoveMember("e"))
        execute(log, "abc", AdmitMember("e", record("e")))
        assert log.ask("e", Promote())
        assert log.append(log.membership.with_promoted("e"))
    else:
        execute(log, "abc", replacement("e"))
    assert not log.accepts(result(log, pending))


def test_stolen_key_loses_all_effect_with_its_anchor():
    log = AnchoredLog(anchored("abcd", "e"))
    for by in "de":
        assert log.ask(by, RemoveMember(by))
        assert log.ask(by, UpdateMember(record(by, key=b"thief")))
        assert log.ask(by, Demote() if by == "d" else Promote())
        assert not log.append(log.sign(by, RemoveMember(by), number=2**62 - 1))
    for node in "de":
        execute(log, "abc", replacement(node))
        assert not log.append(signed_under(node, node, RemoveMember(node)))
        assert not log.accepts(log.membership.without(node))
    assert not list(requested_changes(log.membership, log.requests, None))
    assert not log.accepts(log.membership.with_promoted("e"))


def test_pending_admissions_are_limited_per_member():
    log = AnchoredLog(anchored("abcd"))
    requests = [AdmitMember(f"n{number}", record(f"n{number}")) for number in range(MAX_ADMISSIONS + 1)]
    assert [log.ask("a", each) for each in requests] == [True] * MAX_ADMISSIONS + [False]
    assert log.ask("b", requests[-1])
    assert log.ask("a", replace(requests[0], wanted=False))
    assert log.ask("a", requests[-1])


def test_updates_are_limited_until_majority_replaces_record():
    log = AnchoredLog(anchored("abc"))
    for number in range(MAX_UPDATES):
        assert log.ask("a", UpdateMember(new := record("a", host=f"host{number}")))
        assert log.append(log.membership.with_record("a", new))
    assert not log.ask("a", UpdateMember(record("a")))
    execute(log, "bc", AdmitMember("a", record("a"), replaces=True))
    assert log.ask("a", UpdateMember(record("a", host="other")))


def test_demotions_are_limited_until_majority_replaces_record():
    log = AnchoredLog(anchored("abc"))
    for _ in range(MAX_DEMOTIONS):
        demote(log, "a")
        assert log.ask("a", Demote())  # as after a restart during the restore
        assert log.ask("a", Promote())
        assert log.append(log.membership.with_promoted("a"))
    log.studies = log.studies.decode(log.studies.encode())
    assert log.ask("a", UpdateMember(new := record("a", host="other")))
    assert log.append(log.membership.with_record("a", new))
    assert not log.ask("a", Demote())
    execute(log, "bc", AdmitMember("a", record("a"), replaces=True))
    demote(log, "a")


def test_shared_ca_has_no_say_after_migration():
    log = AnchoredLog(make_membership("abcd"))
    assert log.ask("d", RemoveMember("d"))
    assert log.ask("c", Demote())
    assert log.ask("abcd", AcceptAnchors(MIGRATION.key))
    assert log.append(MIGRATION)
    assert not log.accepts(MIGRATION.without("d"))
    assert not log.accepts(MIGRATION.with_demoted("c"))
    assert not log.append(signed_under("", "d", RemoveMember("d")))
    assert log.events == [("migrated", "", "abcd")]


def test_requests_leave_no_trace_in_snapshot_of_protocol_1():
    log = AnchoredLog(make_membership("abcd"), protocol=1)
    execute(log, "ab", RemoveMember("d"))
    assert b"member_requests" not in log.studies.encode()


class Minority:
    """A leader and its allies, who sign any request and propose any membership. The others never ask for a change."""

    def __init__(self, rng):
        self.rng, names = rng, "abcdefg"[: rng.randint(2, 7)]
        self.allies = set(rng.sample(names, rng.randint(1, len(names) // 2)))
        self.others = {*names} - self.allies
        self.log, self.names = AnchoredLog(anchored(names)), [*names, "x"]
        self.signed = []

    def draw_record(self, node):
        return record(node, self.rng.choice([node, "allies"]), key=self.rng.choice([b"key", b"other"]))

    def draw_request(self):
        rng, members = self.rng, self.log.membership
        if rng.random() < 0.15:  # a restore
            return self.log.sign(rng.choice(sorted(self.others)), rng.choice([Demote(), Promote()]))
        if self.signed and rng.random() < 0.1:
            return rng.choice(self.signed)
        ally, node = rng.choice(sorted(self.allies)), rng.choice(self.names[-3:])
        by = ally if rng.random() < 0.9 else node
        changes = [
            *(RemoveMember(node), AdmitMember(node, record(node, "allies"), node in members.names)) * 3,
            *(UpdateMember(self.draw_record(by)), Demote(), Promote(), AcceptAnchors(members.key)),
        ]
        self.signed.append(signed_under(ally, by, rng.choice(changes)))
        return self.signed[-1]

    def proposals(self):
        members = self.log.membership
        yield from requested_changes(members, self.log.requests, None)
        for node in self.rng.sample(self.names, 3):
            yield members.with_record(node, self.draw_record(node))
            yield members.with_record(node, MemberRecord("host 1 2"))
            if node in members.learners:
                yield members.with_promoted(node)
            if node in members.names and members.voters.keys() != {node}:
                yield members.without(node)


@pytest.mark.slow
def test_no_minority_changes_who_is_member_or_who_controls_one():
    kinds = Counter()
    for seed in range(60):
        minority = Minority(random.Random(seed))
        log, founders = minority.log, minority.log.membership
        for _ in range(40):
            log.append(minority.draw_request())
            any(map(log.append, itertools.islice(minority.proposals(), 20)))
            members = log.membership
            assert minority.others <= members.names <= founders.names, f"seed {seed}"
            assert all(members.entries[name] == founders.entries[name] for name in minority.others), f"seed {seed}"
            assert all(members.anchor(name) == founders.anchor(name) for name in members.names), f"seed {seed}"
            restored = Studies.decode(log.studies.encode())
            assert (restored.encode(), restored.member_requests) == (log.studies.encode(), log.requests), f"seed {seed}"
            log.studies = restored
        kinds.update(kind for kind, *_ in log.events)
    assert kinds.keys() == {"updated", "demoted", "removed"}
