"""Test cases for the validator: entries, the preceding state, and the expected verdict."""

import dataclasses
import itertools
import zlib

import msgspec
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.common.model_metadata import GlobalModel, MaskedSum, Metrics
from appliance.common.settings import Privacy, Rounds
from appliance.common.study import InitialModel, Study
from appliance.protocol.requests import (
    AcceptProtocol,
    AddMember,
    AuthorizeRollback,
    CommittedChange,
    Promote,
    ProtocolUpgrade,
    RemoveMember,
    SetApproval,
    SetStudyState,
    SignedRequest,
    SiteRequest,
    StartStudy,
    decode_site_request,
)
from appliance.protocol.secagg_messages import Cohort
from appliance.raft.membership import Membership, encode_membership, make_membership
from appliance.raft.messages import Entry
from appliance.raft.proposal import Proposal
from appliance.rounds.aggregator import OPERATOR_ROLLBACK_REASON
from appliance.rounds.best_model import EvaluatedModel
from appliance.rounds.exchange import FinishedUpdate
from appliance.rounds.studies import Studies
from appliance.validation.context import Observations, UnmaskResult
from appliance.validation.validator import validate

VALID, INVALID, UNVERIFIED = "valid", "invalid", "unverified"
FOUR = make_membership("abcd")
PLACE = AddMember("e", "host").member.address
WITH_LEARNER = FOUR.with_learner("e", PLACE)
M = [compute_digest(bytes([number])) for number in range(9)]
GOOD, BAD = Metrics(0.9, 0.1, 10_000), Metrics(0.1, 2.0, 10_000)
REQUEST = b"r" * 16
PAUSE = SetStudyState("s", "pause")
_numbers = itertools.count(1)


def signed(by, change, signature=b"valid"):
    number = next(_numbers)
    return SignedRequest(
        0.0, msgspec.msgpack.encode(SiteRequest(number.to_bytes(16), by, number, change)), b"", signature
    )


def entry_of(value):
    if isinstance(value, Entry):
        return value
    if isinstance(value, Membership):
        return Entry(1, 1, "members", encode_membership(value))
    return Entry(1, 1, "data", msgspec.msgpack.encode(value))


def apply(studies, value):
    found = studies.decode_entry(msgspec.msgpack.encode(value))
    apply_by_type = {
        CommittedChange: studies.apply_change,
        MaskedSum: studies.apply_masked_sum,
        GlobalModel: studies.apply_model,
    }
    assert apply_by_type[type(found)](found)


def verdict(*entries, members=FOUR, protocol=2, before=(), is_bootstrap=False, **observed):
    """Return node b's verdict on leader a's entries, which follow the certified entries ``before``."""
    studies = Studies()
    studies.protocol = protocol
    for each in before if "waited_s" in observed else ():  # the wait starts when the node applies the entry
        apply(studies, each)
    before = () if "waited_s" in observed else before
    digests = [each.digest for each in studies.by_name.values()]
    state = studies.encode()
    if protocol > 1:
        started = (decode_site_request(each).change for each in (*before, *entries) if isinstance(each, SignedRequest))
        digest = next((each.study.digest for each in started if isinstance(each, StartStudy)), [*digests, M[0]][0])
        is_unbound = lambda each: isinstance(each, GlobalModel) and not each.study_digest  # noqa: E731
        entries = [replace(each, study_digest=digest) if is_unbound(each) else each for each in entries]
    local = Observations("b", lambda request: request.signature == b"valid", lambda _: True, stored=M)
    proposal = Proposal(1, "a", members, is_bootstrap, [*map(entry_of, before)], [*map(entry_of, entries)])
    objection = validate(proposal, studies, dataclasses.replace(local, **observed))
    assert studies.encode() == state
    return VALID if objection is None else INVALID if objection.is_invalid else UNVERIFIED


def upgrade(nodes="abcd", protocol=2, term=1, **others):
    return ProtocolUpgrade(protocol, {node: signed(node, AcceptProtocol(protocol, term)) for node in nodes} | others)


def model(version, **changes):
    base = M[version - 1] if version else None
    return replace(GlobalModel("s", version, version, 1, "a", M[version], base, 4, 0, 0, 0.0), **changes)


def started(study):
    approvals = [signed(node, SetApproval("s", study.digest, True)) for node in "bcd"]
    return [signed("a", StartStudy(study, InitialModel(M[0]))), *approvals, model(0)]


def rollback(version, target, **changes):
    return model(version, digest=M[target], rolled_back_to=target, **changes)


def fallen(before, version, absent=()):
    """Return the reason for the rollback if this version evaluates badly."""
    studies = Studies()
    for each in before:
        apply(studies, each)
    return studies.by_name["s"].lineage.tracker.rollback_reason(
        EvaluatedModel(version, M[version], BAD, frozenset(absent), 4), 0.1
    )


SEALED = Study("s", rounds=Rounds(last=9), privacy=Privacy(trusted_sites=True, epsilon=2.0))
TRAINED = [*started(SEALED), model(1, updates=4, epsilon=1.0), model(2, updates=4, judged=GOOD, epsilon=1.0)]
NEXT = model(3, updates=3, epsilon=1.5)
TO_BEST = rollback(3, 1, judged=BAD, because=fallen(TRAINED, 2), epsilon=1.0)
ASKED = rollback(3, 0, request=REQUEST, because=OPERATOR_ROLLBACK_REASON, epsilon=1.0)
AUTHORIZED = signed("c", AuthorizeRollback(REQUEST, SEALED.digest, 0))
LAST = [*started(replace(SEALED, rounds=Rounds(last=1))), model(1, updates=4)]
FINAL = model(1, round=2, base=M[1], is_tally=True, updates=4, judged=GOOD)

SUMMED = Study("s", rounds=Rounds(last=9), privacy=Privacy("sum", epsilon=2.0))
ALL = tuple("abcd")


def cohort(round_=1, **changes):
    return replace(Cohort("c", "a", 1, "s", SUMMED.digest, round_, 1, M[round_ - 1], ALL, ALL[:3], ALL), **changes)


def masked(roster, **changes):
    absent = dict.fromkeys({*roster.voters} - {*roster.members}, "late")
    what = "s", roster.round, 1, "a", roster.base, roster.id, M[8], roster.members, roster.holders, 4, absent
    return replace(MaskedSum(*what), **changes)


def unmasked(round_, **changes):
    return model(round_, updates=3, samples=9, absent={"d": "late"}, roster=cohort(round_).id, **changes)


def own(round_, metrics=None):
    return UnmaskResult(cohort(round_).id, M[round_], 9, metrics)


BEGUN = started(SUMMED)
MASKED = [*BEGUN, masked(cohort())]
THREE_SUMS = [*MASKED, unmasked(1), masked(cohort(2)), unmasked(2), masked(cohort(3)), unmasked(3, judged=GOOD)]
FOURTH = [*THREE_SUMS, masked(cohort(4))]
SUM_TO_BEST = rollback(4, 2, judged=BAD, because=fallen(THREE_SUMS, 3, "d"))
ABANDONED = rollback(1, 0, because="too few")
OTHER_BASE = rollback(3, 0, base=M[1], because="a site is gone")
ONE_SUM_LESS = [*started(SUMMED), model(1), masked(cohort(2)), rollback(2, 1, because="too few")]
STOP = signed("c", SetStudyState("s", "stop"))
ONCE = signed("c", PAUSE)
STALE, FEW = cohort(term=0), cohort(members=ALL[:2], holders=ALL[:2])
BOOTSTRAP = {"protocol": 1, "bootstrap_protocol": 2}


def case(expected, *entries, **state):
    return expected, entries, state


CASES = {
    "first entry of a term": case(VALID, Entry(1, 1, "leads", b"a")),
    "first entry that names another leader": case(INVALID, Entry(1, 1, "leads", b"c")),
    "entry of an earlier term": case(INVALID, Entry(1, 0, "leads", b"a")),
    "no-op": case(INVALID, Entry(1, 1, "no-op", b"")),
    "unsigned request of version 0.1": case(INVALID, CommittedChange(REQUEST, "a", 0.0, PAUSE)),
    "unreadable data": case(INVALID, Entry(1, 1, "data", b"x")),
    # Membership
    "initial membership": case(VALID, FOUR, is_bootstrap=True, **BOOTSTRAP),
    "different initial membership": case(INVALID, make_membership("abc"), is_bootstrap=True),
    "initial membership with a learner": case(INVALID, WITH_LEARNER, is_bootstrap=True),
    "initial membership twice": case(INVALID, FOUR, FOUR, is_bootstrap=True),
    "requested addition": case(VALID, signed("c", AddMember("e", "host")), WITH_LEARNER),
    "addition at another address": case(INVALID, signed("c", AddMember("e", "other")), WITH_LEARNER),
    "unrequested addition": case(INVALID, WITH_LEARNER),
    "unrequested addition before the upgrade": case(VALID, WITH_LEARNER, protocol=1),
    "addition before the bootstrap protocol": case(INVALID, WITH_LEARNER, **BOOTSTRAP),
    "second addition with one request": case(
        INVALID, signed("c", AddMember("e", "host")), WITH_LEARNER, signed("c", RemoveMember("e")), FOUR, WITH_LEARNER
    ),
    "addition as a voter": case(INVALID, signed("c", AddMember("e", "host")), WITH_LEARNER.with_promoted("e")),
    "requested promotion": case(VALID, signed("e", Promote()), WITH_LEARNER.with_promoted("e"), members=WITH_LEARNER),
    "unrequested promotion": case(INVALID, WITH_LEARNER.with_promoted("e"), members=WITH_LEARNER, live={"e"}),
    "promotion of a live node before the upgrade": case(
        VALID, WITH_LEARNER.with_promoted("e"), members=WITH_LEARNER, protocol=1, live={"e"}
    ),
    "promotion of a silent node before the upgrade": case(
        UNVERIFIED, WITH_LEARNER.with_promoted("e"), members=WITH_LEARNER, protocol=1
    ),
    "removal requested by the member": case(VALID, signed("d", RemoveMember("d")), make_membership("abc")),
    "removal requested by two": case(VALID, *(signed(by, RemoveMember("d")) for by in "ab"), make_membership("abc")),
    "removal requested by one": case(INVALID, signed("a", RemoveMember("d")), make_membership("abc")),
    "two removals at once": case(INVALID, signed("c", RemoveMember("c")), make_membership("ab")),
    "demotion": case(INVALID, make_membership("abc").with_learner("d", "d")),
    "other address": case(INVALID, replace(FOUR, voters={**FOUR.voters, "d": "x"})),
    "compressed membership": case(
        INVALID, Entry(1, 1, "members", zlib.compress(encode_membership(WITH_LEARNER))), protocol=1
    ),
    "same members": case(INVALID, FOUR),
    "BFT mode on": case(VALID, FOUR, members=make_membership("abcd", bft_mode=False)),
    "BFT mode off": case(INVALID, make_membership("abcd", bft_mode=False)),
    # Requests
    "request": case(VALID, ONCE),
    "request with an invalid signature": case(INVALID, signed("c", PAUSE, b"false")),
    "request from a non-member": case(INVALID, signed("e", PAUSE)),
    "request with a revoked certificate": case(UNVERIFIED, ONCE, is_current=lambda _: False),
    "upgrade with a revoked certificate": case(UNVERIFIED, upgrade(), protocol=1, is_current=lambda _: False),
    "replayed request": case(INVALID, ONCE, ONCE),
    "request that 0.2 can't read": case(INVALID, AUTHORIZED, protocol=1),
    "signed addition before the upgrade": case(INVALID, signed("c", AddMember("e", "host")), protocol=1),
    "request before the bootstrap protocol": case(INVALID, ONCE, **BOOTSTRAP),
    "protocol signature as a request": case(INVALID, signed("c", AcceptProtocol(2, 1))),
    "promotion request of a voter": case(INVALID, signed("c", Promote())),
    # Protocol upgrade
    "upgrade": case(VALID, upgrade(), AUTHORIZED, protocol=1),
    "second upgrade": case(INVALID, upgrade()),
    "upgrade to an unknown protocol": case(INVALID, upgrade(protocol=3)),
    "upgrade without a voter": case(INVALID, upgrade("abc"), protocol=1),
    "upgrade without a learner": case(INVALID, upgrade(), protocol=1, members=WITH_LEARNER),
    "upgrade with signatures of another term": case(INVALID, upgrade(term=0), protocol=1),
    "upgrade with an invalid signature": case(INVALID, upgrade(d=signed("d", AcceptProtocol(2, 1), b"")), protocol=1),
    "upgrade with another node's signature": case(INVALID, upgrade(d=signed("a", AcceptProtocol(2, 1))), protocol=1),
    "upgrade with a timestamp": case(
        INVALID, upgrade(d=msgspec.structs.replace(signed("d", AcceptProtocol(2, 1)), at=1.0)), protocol=1
    ),
    "bootstrap protocol": case(VALID, upgrade(""), ONCE, **BOOTSTRAP),
    "other bootstrap protocol": case(INVALID, upgrade(""), protocol=1, bootstrap_protocol=3),
    "bootstrap protocol that is not configured": case(INVALID, upgrade(""), protocol=1),
    "bootstrap protocol in a running cluster": case(INVALID, upgrade(""), before=BEGUN, **BOOTSTRAP),
    # Sealed rounds
    "study from its start": case(VALID, *TRAINED, NEXT),
    "other initial model": case(INVALID, TRAINED[0], model(0, digest=M[5])),
    "model of another study of this name": case(INVALID, replace(NEXT, study_digest=M[0]), before=TRAINED),
    "field that 0.2 can't read": case(INVALID, replace(NEXT, study_digest=SEALED.digest), before=TRAINED, protocol=1),
    "model of an unknown study": case(INVALID, model(0)),
    "model of a deleted study": case(INVALID, signed("c", SetStudyState("s", "delete")), NEXT, before=TRAINED),
    "model that is not stored locally": case(UNVERIFIED, NEXT, before=TRAINED, stored=()),
    "model of a stopped study": case(INVALID, STOP, NEXT, before=TRAINED),
    "updates of sites that have not approved": case(INVALID, TRAINED[0], model(0), model(1, updates=3)),
    "too few updates": case(INVALID, replace(NEXT, updates=1), before=TRAINED),
    "too many updates": case(INVALID, replace(NEXT, updates=5), before=TRAINED),
    "absent site that is not a member": case(INVALID, replace(NEXT, absent={"e": "late"}), before=TRAINED),
    "decreasing epsilon": case(INVALID, replace(NEXT, epsilon=0.5), before=TRAINED),
    "epsilon above the budget": case(INVALID, replace(NEXT, epsilon=2.5), before=TRAINED),
    "final evaluation": case(VALID, FINAL, before=LAST),
    "final evaluation of another model": case(INVALID, replace(FINAL, digest=M[5]), before=LAST),
    "training after the last round": case(INVALID, model(2, updates=4), before=LAST),
    "rollback after the final evaluation": case(
        INVALID,
        rollback(2, 0, round=3, request=REQUEST, because=OPERATOR_ROLLBACK_REASON, judged=GOOD),
        before=[*LAST, FINAL],
        protocol=1,
    ),
    # Rollbacks
    "requested rollback": case(VALID, AUTHORIZED, ASKED, before=TRAINED),
    "unrequested rollback": case(INVALID, ASKED, before=TRAINED),
    "unrequested rollback before the upgrade": case(VALID, ASKED, before=TRAINED, protocol=1),
    "rollback to another version": case(
        INVALID, AUTHORIZED, replace(ASKED, digest=M[1], rolled_back_to=1), before=TRAINED
    ),
    "rollback to a later version": case(INVALID, replace(ASKED, rolled_back_to=7), before=TRAINED, protocol=1),
    "repeated rollback": case(
        INVALID, ASKED, replace(ASKED, version=4, round=4, base=M[0]), before=TRAINED, protocol=1
    ),
    "rollback to the best model": case(VALID, TO_BEST, before=TRAINED),
    "rollback to a model that is not the best": case(
        INVALID, replace(TO_BEST, digest=M[0], rolled_back_to=0), before=TRAINED
    ),
    "rollback from a good model": case(INVALID, replace(TO_BEST, judged=GOOD, because=""), before=TRAINED),
    # Secure aggregation
    "masked sum": case(VALID, masked(cohort()), before=BEGUN, cohort=cohort()),
    "sum of an unknown cohort": case(UNVERIFIED, masked(cohort()), before=BEGUN),
    "sum of another cohort": case(UNVERIFIED, masked(cohort()), before=BEGUN, cohort=cohort(attempt=2)),
    "sum that is not stored locally": case(UNVERIFIED, masked(cohort()), before=BEGUN, cohort=cohort(), stored=()),
    "sum of an earlier term's cohort": case(INVALID, masked(STALE), before=BEGUN, cohort=STALE),
    "sum of a stopped study": case(INVALID, STOP, masked(cohort()), before=BEGUN, cohort=cohort()),
    "model of a sum from before the stop": case(VALID, STOP, unmasked(1), before=MASKED, unmasked=own(1)),
    "rollback of a leader of 0.2, without members": case(
        VALID, replace(SUM_TO_BEST, members=0), before=FOURTH, unmasked=own(4, BAD), protocol=1
    ),
    "second sum of a round": case(INVALID, masked(cohort()), before=MASKED, cohort=cohort()),
    "sum with too few share holders": case(INVALID, masked(FEW), before=BEGUN, cohort=FEW),
    "sum with other members": case(INVALID, masked(cohort(), members=ALL), before=BEGUN, cohort=cohort()),
    "sum that hides an absent site": case(INVALID, masked(cohort(), absent={}), before=BEGUN, cohort=cohort()),
    "sum with less than this site's epsilon": case(
        INVALID, masked(cohort()), before=BEGUN, cohort=cohort(), update=FinishedUpdate(REQUEST, "s", 1, M[0], 0.5)
    ),
    "model of the sum": case(VALID, unmasked(1), before=MASKED, unmasked=own(1)),
    "model of a sum that is still masked": case(UNVERIFIED, unmasked(1), before=MASKED),
    "model of an invalid sum": case(INVALID, unmasked(1), before=MASKED, unmasked=UnmaskResult(cohort().id, None)),
    "model that differs from the sum": case(INVALID, unmasked(1, digest=M[5]), before=MASKED, unmasked=own(1)),
    "metrics that differ in the last digit": case(
        VALID, unmasked(1, judged=replace(GOOD, loss=0.1 + 1e-15)), before=MASKED, unmasked=own(1, GOOD)
    ),
    "other AUROC": case(INVALID, unmasked(1, judged=replace(GOOD, auroc=0.9)), before=MASKED, unmasked=own(1, GOOD)),
    "model without a sum": case(INVALID, model(1, updates=4), before=BEGUN),
    "model without updates": case(INVALID, model(1), before=BEGUN),
    "invalid sum abandoned": case(VALID, ABANDONED, before=MASKED, unmasked=UnmaskResult(cohort().id, None)),
    "valid sum abandoned": case(UNVERIFIED, ABANDONED, before=MASKED, unmasked=own(1)),
    "rollback that the sum's metrics call for": case(VALID, SUM_TO_BEST, before=FOURTH, unmasked=own(4, BAD)),
    "rollback with invented metrics": case(INVALID, SUM_TO_BEST, before=FOURTH, unmasked=own(4, GOOD)),
    "rollback between sums": case(INVALID, rollback(4, 1, because="x"), before=THREE_SUMS, waited_s=600.0),
    "sum abandoned at the deadline": case(VALID, ABANDONED, before=MASKED, waited_s=600.0),
    "other base at the deadline": case(VALID, OTHER_BASE, before=ONE_SUM_LESS, waited_s=600.0),
    "other base before the deadline": case(UNVERIFIED, OTHER_BASE, before=ONE_SUM_LESS),
}
