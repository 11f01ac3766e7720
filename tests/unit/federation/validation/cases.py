"""Test cases for the validator: entries, the preceding state, and the expected verdict."""

import dataclasses
import itertools
import zlib

import msgspec
from msgspec.structs import replace

from appliance.cluster.raft.membership import Membership, encode_membership
from appliance.cluster.raft.messages import Entry
from appliance.cluster.raft.validator_interface import Proposal
from appliance.common.ids import compute_digest
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.studies.best_model import EvaluatedModel
from appliance.federation.studies.membership_requests import MAX_ADMISSIONS, MAX_DEMOTIONS, MAX_UPDATES
from appliance.federation.studies.rollback_reasons import OPERATOR_ROLLBACK_REASON
from appliance.federation.studies.state_machine import Studies
from appliance.federation.validation.context import Observations, UnmaskResult
from appliance.federation.validation.validator import validate
from appliance.protocol.approval_terms import Original
from appliance.protocol.data_reports import DataState
from appliance.protocol.members import Anchor, MemberRecord
from appliance.protocol.model_metadata import (
    AnalysisSum,
    ClassResults,
    GlobalModel,
    MaskedSum,
    Metrics,
    RoundTimes,
    SiteReport,
)
from appliance.protocol.operator_requests import (
    AcceptAnchors,
    AcceptProtocol,
    AddMember,
    AdmitMember,
    AmendStudy,
    AuthorizeRollback,
    BeginTraining,
    CommittedChange,
    Demote,
    Promote,
    ProtocolUpgrade,
    RemoveMember,
    ReportData,
    SetApproval,
    SetStudyState,
    SignedRequest,
    SiteRequest,
    StartStudy,
    UpdateMember,
    decode_site_request,
)
from appliance.protocol.secagg_messages import Cohort
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Amends, InitialModel, RecordedSums, Study
from appliance.protocol.transcript import Question, Transcript
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.memberships import make_membership
from tests.unit.federation.validation.anchored_log import (
    anchored,
    find_anchor_error,
    is_certified,
    record,
    signed_under,
)

VALID, INVALID, UNVERIFIED = "valid", "invalid", "unverified"
FOUR = make_membership("abcd")
ADDRESS = AddMember("e", "host").member.address
WITH_LEARNER = FOUR.with_learner("e", ADDRESS)
DIGESTS = [compute_digest(bytes([number])) for number in range(9)]
GOOD, BAD = Metrics(0.9, 0.1, 10_000), Metrics(0.1, 2.0, 10_000)
REQUEST = b"r" * 16
PAUSE = SetStudyState("s", "pause")
_numbers = itertools.count(1)


def signed(by, change, signature=b"valid"):
    number = next(_numbers)
    return SignedRequest(
        0.0, msgspec.msgpack.encode(SiteRequest(number.to_bytes(16), by, number, change)), b"", signature
    )


def to_entry(value):
    if isinstance(value, Entry):
        return value
    if isinstance(value, Membership):
        return Entry(1, 1, "members", encode_membership(value))
    return Entry(1, 1, "data", msgspec.msgpack.encode(value))


def apply(studies, value):
    decoded = studies.decode_entry(msgspec.msgpack.encode(value))
    apply_by_type = {
        CommittedChange: studies.apply_change,
        MaskedSum: studies.apply_masked_sum,
        AnalysisSum: studies.apply_masked_sum,
        GlobalModel: studies.apply_model,
    }
    assert apply_by_type[type(decoded)](decoded)


def verdict(*entries, **state):
    objection = find_objection(*entries, **state)
    return VALID if objection is None else INVALID if objection.is_invalid else UNVERIFIED


def find_objection(
    *entries,
    members=FOUR,
    protocol=PROTOCOL_VERSION,
    before=(),
    is_bootstrap=False,
    update_counts=(),
    demotion_counts=msgspec.UNSET,
    **observed,
):
    """Return node b's objection to leader a's entries, which follow the certified entries ``before``."""
    studies = Studies()
    studies.protocol = protocol
    studies.member_requests.update_counts.update(update_counts)
    studies.member_requests.demotion_counts = demotion_counts
    for each in before if "waited_s" in observed else ():  # the wait starts when the node applies the entry
        apply(studies, each)
    before = () if "waited_s" in observed else before
    digests = [each.digest for each in studies.by_name.values()]
    state = studies.encode()
    if protocol > 1:
        started = (decode_site_request(each).change for each in (*before, *entries) if isinstance(each, SignedRequest))
        digest = next(
            (each.study.digest for each in started if isinstance(each, StartStudy)), [*digests, DIGESTS[0]][0]
        )
        is_unbound = lambda each: isinstance(each, GlobalModel) and not each.study_digest  # noqa: E731
        entries = [replace(each, study_digest=digest) if is_unbound(each) else each for each in entries]
    local = Observations("b", lambda request: request.signature == b"valid", lambda _: True, stored=DIGESTS)
    local = dataclasses.replace(local, is_certified=is_certified, find_anchor_error=find_anchor_error)
    proposal = Proposal(1, "a", members, is_bootstrap, [*map(to_entry, before)], [*map(to_entry, entries)])
    objection = validate(proposal, studies, dataclasses.replace(local, **observed))
    assert studies.encode() == state
    return objection


def upgrade(nodes="abcd", protocol=PROTOCOL_VERSION, term=1, **others):
    return ProtocolUpgrade(protocol, {node: signed(node, AcceptProtocol(protocol, term)) for node in nodes} | others)


def model(version, **changes):
    base = DIGESTS[version - 1] if version else None
    return replace(GlobalModel("s", version, version, 1, "a", DIGESTS[version], base, 4, 0, 0, 0.0), **changes)


def started(study):
    approvals = [signed(node, SetApproval("s", study.digest, True)) for node in "bcd"]
    return [signed("a", StartStudy(study, InitialModel(DIGESTS[0]))), *approvals, model(0)]


def rollback(version, target, **changes):
    return model(version, digest=DIGESTS[target], rolled_back_to=target, **changes)


def rollback_reason(before, version, absent=()):
    """Return the reason for the rollback if this version evaluates badly."""
    studies = Studies()
    for each in before:
        apply(studies, each)
    return studies.by_name["s"].lineage.tracker.rollback_reason(
        EvaluatedModel(version, DIGESTS[version], BAD, frozenset(absent), 4), 0.1
    )


SEALED_STUDY = Study("s", rounds=Rounds(last=9), privacy=Privacy("sealed", trusted_sites=True, epsilon=2.0))
TRAINED = [*started(SEALED_STUDY), model(1, updates=4, epsilon=1.0), model(2, updates=4, judged=GOOD, epsilon=1.0)]
NEXT = model(3, updates=3, epsilon=1.5)
TO_BEST = rollback(3, 1, judged=BAD, because=rollback_reason(TRAINED, 2), epsilon=1.0)
REQUESTED_ROLLBACK = rollback(3, 0, request=REQUEST, because=OPERATOR_ROLLBACK_REASON, epsilon=1.0)
AUTHORIZED = signed("c", AuthorizeRollback(REQUEST, SEALED_STUDY.digest, 0))
LAST = [*started(replace(SEALED_STUDY, rounds=Rounds(last=1))), model(1, updates=4)]
FINAL = model(1, round=2, base=DIGESTS[1], is_tally=True, updates=4, judged=GOOD)

SECAGG_STUDY = Study("s", rounds=Rounds(last=9), privacy=Privacy("sum", epsilon=2.0))
ALL = tuple("abcd")


def cohort(round_=1, **changes):
    return replace(
        Cohort("c", "a", 1, "s", SECAGG_STUDY.digest, round_, 1, DIGESTS[round_ - 1], ALL, ALL[:3], ALL), **changes
    )


def masked(sum_cohort, **changes):
    absent = dict.fromkeys({*sum_cohort.voters} - {*sum_cohort.members}, "late")
    fields = (
        "s",
        sum_cohort.round,
        1,
        "a",
        sum_cohort.base,
        sum_cohort.id,
        DIGESTS[8],
        sum_cohort.members,
        sum_cohort.holders,
        4,
        absent,
    )
    return replace(MaskedSum(*fields, reports=sum_cohort.reports or {}).for_question(sum_cohort.question), **changes)


def unmasked(round_, **changes):
    return model(round_, updates=3, samples=9, absent={"d": "late"}, roster=cohort(round_).id, **changes)


def unmask_result(round_, metrics=None):
    return UnmaskResult(cohort(round_).id, DIGESTS[round_], 9, metrics)


STARTED = started(SECAGG_STUDY)
MASKED = [*STARTED, masked(cohort())]
THREE_SUMS = [*MASKED, unmasked(1), masked(cohort(2)), unmasked(2), masked(cohort(3)), unmasked(3, judged=GOOD)]
FOURTH = [*THREE_SUMS, masked(cohort(4))]
SUM_TO_BEST = rollback(4, 2, judged=BAD, because=rollback_reason(THREE_SUMS, 3, "d"))
ABANDONED = rollback(1, 0, because="too few")
OTHER_BASE = rollback(3, 0, base=DIGESTS[1], because="a site is gone")
AFTER_ABANDONED_SUM = [*started(SECAGG_STUDY), model(1), masked(cohort(2)), rollback(2, 1, because="too few")]
STOP = signed("c", SetStudyState("s", "stop"))
PAUSE_REQUEST = signed("c", PAUSE)
STALE, FEW = cohort(term=0), cohort(holders=ALL[:2])
OTHER_SITES = cohort(3, base=DIGESTS[1], members=ALL[1:])
SAME_SITES, WITHOUT_C = replace(OTHER_SITES, members=ALL[:3]), replace(OTHER_SITES, members=("a", "b", "d"))
AFTER_SUM_OF_ALL = [*STARTED, model(1), masked(cohort(2, members=ALL)), rollback(2, 1, because="too few")]
REFUSAL = signed("c", SetApproval("s", SECAGG_STUDY.digest, False))
AGREEMENT = signed("c", SetApproval("s", SECAGG_STUDY.digest, False, allows_repeat=True))
SKIPPED = replace(FINAL, updates=0, judged=None)
OVERDUE = {"s": 600.0}

VALIDATED_STUDY = replace(SECAGG_STUDY, rounds=Rounds(last=9, validation_only=("d",)))
THREE_TRAIN, TWO_TRAIN = (cohort(study_digest=VALIDATED_STUDY.digest, members=each) for each in (ALL, ALL[1:]))

MULTI_LABEL = signed("a", StartStudy(SECAGG_STUDY, InitialModel(DIGESTS[0], multi_label=True)))

SHARED_STUDY = Study("s", rounds=Rounds(last=9), privacy=Privacy("sum", site_metrics="shared"))


def reporting(round_, metrics=None):
    reports = dict.fromkeys(ALL[:3], SiteReport(3, metrics))
    return cohort(round_, study_digest=SHARED_STUDY.digest, encoding=2, reports=reports)


def voted(round_, metrics=None, **changes):
    return replace(unmasked(round_, judged=metrics), roster=reporting(round_, metrics).id, **changes)


def vote_state(metrics):
    """Return the state in which the sites' reports on version 3 are committed, and version 2 is the best."""
    before = [*started(SHARED_STUDY)]
    for round_, each in ((1, None), (2, None), (3, GOOD)):
        before += [masked(reporting(round_, each)), voted(round_, each)]
    last = reporting(4, metrics)
    return {"before": [*before, masked(last)], "unmasked": UnmaskResult(last.id, DIGESTS[4], 9, metrics)}


REPORTING = reporting(1)
WITH_REPORTS = {"before": started(SHARED_STUDY), "cohort": REPORTING}
BETTER = replace(GOOD, accuracy=0.95)
VOTED_BACK = rollback(
    4, 2, judged=BAD, is_better=False, because="3 of 3 sites found version 3 much worse than version 2"
)
BOOTSTRAP = {"protocol": 1}


ANALYSIS = Study("s", task=TaskSettings("statistics", kind="analysis"), privacy=Privacy("sum"))
NO_TOTALS, QUESTION = Transcript(ANALYSIS.digest).digest, Question(DIGESTS[7], 3)
ANALYSIS_STARTED = [signed("a", StartStudy(ANALYSIS, InitialModel(NO_TOTALS))), model(0, digest=NO_TOTALS)]
ASKING = cohort(study_digest=ANALYSIS.digest, base=NO_TOTALS, members=ALL, encoding=QUESTION)
ASKING_THREE = replace(ASKING, members=ALL[:3])
TOTALS = model(1, base=NO_TOTALS, updates=4, roster=ASKING.id, question=QUESTION)
ANSWERED = {"before": [*ANALYSIS_STARTED, masked(ASKING)], "unmasked": UnmaskResult(ASKING.id, DIGESTS[1], 0, None)}
SUMMED = [*ANALYSIS_STARTED, masked(ASKING), TOTALS]
ASKING_AGAIN = cohort(2, study_digest=ANALYSIS.digest, members=ALL[:3], encoding=QUESTION)

EXTENDED = replace(SECAGG_STUDY, privacy=Privacy("sum"))
EXTENSION = AmendStudy(
    replace(EXTENDED, rounds=Rounds(last=20), amends=Amends(2, EXTENDED.digest, EXTENDED.digest)),
    InitialModel(DIGESTS[0]),
    members=ALL,
)
TRUSTING = replace(EXTENSION, study=replace(EXTENSION.study, privacy=Privacy("sum", trusted_sites=True)))
AMENDABLE = started(EXTENDED)


def by_class(auroc):
    return replace(GOOD, by_class=ClassResults((5, 5), (5, 5), (4, 4), (auroc, auroc)))


def case(expected, *entries, **state):
    return expected, entries, state


def anchored_case(expected, *entries, **state):
    return case(expected, *entries, **{"members": ANCHORED, **state})


def asked(members, change):
    """Return the same request of several members, each signed under its own anchor."""
    return [signed_under(by, by, change) for by in members]


def accepted(members, key):
    return [signed(by, AcceptAnchors(key)) for by in members]


ANCHORED, MIGRATION = anchored("abcd"), anchored("abcd", accepts_shared_ca=True)
ADMIT, ADMITTED = AdmitMember("e", record("e")), anchored("abcd", "e")
NEW_ROOT, NEW_KEY = record("d", "new root"), record("d", key=b"new key", host="other")
REPLACE = AdmitMember("d", NEW_ROOT, replaces=True)
MOVED = MemberRecord("other 1 2")

NAMED = replace(SECAGG_STUDY, privacy=Privacy("sum", sites=ALL[1:]))
NAMED_START, *_ = NAMED_BEGUN = started(NAMED)
OF_NAMED, WITH_OUTSIDER = (cohort(study_digest=NAMED.digest, members=each) for each in (ALL[1:], ALL))
REPORT = ReportData("s", NAMED.digest, 1, DataState(changes=1))
NAMED_REFUSAL = signed("d", SetApproval("s", NAMED.digest, False))
DELETE = SetStudyState("s", "delete")


def named_case(expected, *entries, before=NAMED_BEGUN, **state):
    return case(expected, *entries, before=before, **state)


def starting(members):
    return signed("a", StartStudy(SECAGG_STUDY, InitialModel(DIGESTS[0]), members))


UNKNOWN_ORIGINAL = Original(study="original", digest=DIGESTS[0])
FALSE_VARIANT = StartStudy(SECAGG_STUDY, InitialModel(DIGESTS[0]), ALL, variant_of=UNKNOWN_ORIGINAL)
VARIANTS_APPROVAL = SetApproval("s", NAMED.digest, True, variants=2)


def sealed_after_sum(expected, initial):
    """Return the case of the first entry of a sealed study at three of the four sites that have summed before."""
    study = Study("t", rounds=Rounds(last=9), privacy=Privacy("sealed", sites=ALL[:3]))
    approvals = [signed(node, SetApproval("t", study.digest, True)) for node in "bc"]
    stop = signed("a", SetStudyState("s", "stop", digest=SECAGG_STUDY.digest))
    before = [*AFTER_SUM_OF_ALL, stop, signed("a", StartStudy(study, InitialModel(initial))), *approvals]
    return case(
        expected, model(0, study="t", round=3, digest=initial, members=3, study_digest=study.digest), before=before
    )


CASES = {
    "start with totals of its own": case(
        "invalid", signed("a", StartStudy(EXTENDED, InitialModel(DIGESTS[0], sums=RecordedSums(DIGESTS[1], ALL, 1))))
    ),
    "training that begins without sums": case(
        "invalid", signed("a", BeginTraining("s", EXTENDED.digest, InitialModel(DIGESTS[1]))), before=AMENDABLE
    ),
    "pause for a model that is not due": case(
        "invalid", signed("a", SetStudyState("s", "pause", lacks_model=True)), before=AMENDABLE
    ),
    "amendment": case("valid", signed("c", EXTENSION), before=AMENDABLE),
    "amendment of a privacy setting": case("invalid", signed("c", TRUSTING), before=AMENDABLE),
    "amendment with other members": case("invalid", signed("c", replace(EXTENSION, members=ALL[1:])), before=AMENDABLE),
    "amendment by a site that has left": case(
        "invalid", signed("c", EXTENSION), before=[*AMENDABLE, signed("c", SetApproval("s", EXTENDED.digest, False))]
    ),
    # Variants
    "start as a variant of no study": case(INVALID, signed("a", FALSE_VARIANT)),
    "approval of variants": case(VALID, signed("d", VARIANTS_APPROVAL), before=NAMED_BEGUN),
    "allowed arguments without variants": case(
        INVALID,
        signed("d", replace(VARIANTS_APPROVAL, variants=0, allowed_arguments={"--lr": ("1",)})),
        before=NAMED_BEGUN,
    ),
    "approval of a sweep": case(
        VALID,
        signed("d", replace(VARIANTS_APPROVAL, allowed_arguments={"--lr": ("1",)})),
        before=NAMED_BEGUN,
    ),
    "refusal with variants": case(INVALID, signed("d", replace(VARIANTS_APPROVAL, approves=False)), before=NAMED_BEGUN),
    # A study's own sites
    "start with the members": named_case(VALID, starting(ALL), before=()),
    "start with fewer members": named_case(INVALID, starting(ALL[:3]), before=()),
    "beginning once all sites have decided": named_case(
        VALID, NAMED_REFUSAL, model(0, members=3), before=NAMED_BEGUN[:3]
    ),
    "beginning while a site is undecided": named_case(INVALID, model(0, members=3), before=NAMED_BEGUN[:3]),
    "sum of the named sites": named_case(VALID, masked(OF_NAMED, absent={}), cohort=OF_NAMED),
    "sum with a member that is not named": named_case(INVALID, masked(WITH_OUTSIDER), cohort=WITH_OUTSIDER),
    "deletion by a named site": named_case(VALID, signed("d", replace(DELETE, digest=NAMED.digest))),
    "deletion of another study of this name": named_case(INVALID, signed("d", replace(DELETE, digest=DIGESTS[0]))),
    "deletion by a member that is not named": named_case(INVALID, signed("a", DELETE)),
    "deletion by a site that has refused": named_case(INVALID, NAMED_REFUSAL, signed("d", DELETE)),
    "deletion by a site that has not approved": named_case(INVALID, signed("d", DELETE), before=STARTED[:3]),
    "withdrawal by the member that started it": named_case(VALID, signed("a", DELETE), before=[NAMED_START]),
    "rollback request of a named site": named_case(VALID, signed("b", AuthorizeRollback(REQUEST, NAMED.digest, 0))),
    "rollback request of another member": named_case(INVALID, signed("a", AuthorizeRollback(REQUEST, NAMED.digest, 0))),
    "data report": case(VALID, signed("b", REPORT), before=NAMED_BEGUN),
    "data report of another member": case(INVALID, signed("a", REPORT), before=NAMED_BEGUN),
    "sum of an analysis": case(VALID, masked(ASKING), before=ANALYSIS_STARTED, cohort=ASKING),
    "sum of an analysis without its question": case(
        INVALID, replace(masked(replace(ASKING, encoding=2)), roster=ASKING.id), before=ANALYSIS_STARTED, cohort=ASKING
    ),
    "first sum of an analysis without a member": case(
        INVALID, masked(ASKING_THREE), before=ANALYSIS_STARTED, cohort=ASKING_THREE
    ),
    "later sum of an analysis without a site": case(INVALID, masked(ASKING_AGAIN), before=SUMMED, cohort=ASKING_AGAIN),
    "totals of an analysis": case(VALID, TOTALS, **ANSWERED),
    "totals that end an analysis early": case(
        INVALID, replace(TOTALS, question=replace(QUESTION, is_final=True)), **ANSWERED
    ),
    "rollback of an analysis": case(
        INVALID,
        replace(rollback(2, 0, request=REQUEST, because=OPERATOR_ROLLBACK_REASON), digest=NO_TOTALS),
        before=[*SUMMED, signed("c", AuthorizeRollback(REQUEST, ANALYSIS.digest, 0))],
        stored=[*DIGESTS, NO_TOTALS],
    ),
    "first entry of a term": case(VALID, Entry(1, 1, "leads", b"a")),
    "first entry that names another leader": case(INVALID, Entry(1, 1, "leads", b"c")),
    "entry of an earlier term": case(INVALID, Entry(1, 0, "leads", b"a")),
    "no-op": case(INVALID, Entry(1, 1, "no-op", b"")),
    "unsigned request of version 0.1": case(INVALID, CommittedChange(REQUEST, "a", 0.0, PAUSE)),
    "unreadable data": case(INVALID, Entry(1, 1, "data", b"x")),
    "multi-label study": case(VALID, MULTI_LABEL),
    # Membership
    "initial membership": case(VALID, FOUR, is_bootstrap=True, **BOOTSTRAP),
    "different initial membership": case(INVALID, make_membership("abc"), is_bootstrap=True),
    "initial membership with a learner": case(INVALID, WITH_LEARNER, is_bootstrap=True),
    "initial membership twice": case(INVALID, FOUR, FOUR, is_bootstrap=True),
    "requested addition": case(VALID, signed("c", AddMember("e", "host")), WITH_LEARNER),
    "addition at another address": case(INVALID, signed("c", AddMember("e", "other")), WITH_LEARNER),
    "unrequested addition": case(INVALID, WITH_LEARNER),
    "unrequested addition before the upgrade": case(INVALID, WITH_LEARNER, protocol=1),
    "second addition with one request": case(
        INVALID, signed("c", AddMember("e", "host")), WITH_LEARNER, signed("c", RemoveMember("e")), FOUR, WITH_LEARNER
    ),
    "addition as a voter": case(INVALID, signed("c", AddMember("e", "host")), WITH_LEARNER.with_promoted("e")),
    "requested promotion": case(VALID, signed("e", Promote()), WITH_LEARNER.with_promoted("e"), members=WITH_LEARNER),
    "unrequested promotion": case(INVALID, WITH_LEARNER.with_promoted("e"), members=WITH_LEARNER),
    "removal requested by the member": case(VALID, signed("d", RemoveMember("d")), make_membership("abc")),
    "removal requested by two": case(VALID, *(signed(by, RemoveMember("d")) for by in "ab"), make_membership("abc")),
    "removal requested by one": case(INVALID, signed("a", RemoveMember("d")), make_membership("abc")),
    "removal of the last voter": anchored_case(
        INVALID, *asked("a", RemoveMember("a")), anchored("b"), members=anchored("a", "b")
    ),
    "two removals at once": case(INVALID, signed("c", RemoveMember("c")), make_membership("ab")),
    "demotion": case(INVALID, make_membership("abc").with_learner("d", "d")),
    "other address": case(INVALID, replace(FOUR, voters={**FOUR.voters, "d": "x"})),
    "compressed membership": case(
        INVALID,
        signed("c", AddMember("e", "host")),
        Entry(1, 1, "members", zlib.compress(encode_membership(WITH_LEARNER))),
    ),
    "same members": case(INVALID, FOUR),
    "BFT mode on": case(VALID, FOUR, members=make_membership("abcd", bft_mode=False)),
    "BFT mode off": case(INVALID, make_membership("abcd", bft_mode=False)),
    # Trust anchors
    "initial anchors": anchored_case(VALID, ANCHORED, is_bootstrap=True, **BOOTSTRAP),
    "other initial anchor": anchored_case(INVALID, ANCHORED.with_record("d", NEW_ROOT), is_bootstrap=True),
    "other initial key": anchored_case(INVALID, ANCHORED.with_record("d", NEW_KEY), is_bootstrap=True),
    "initial membership without its anchors": anchored_case(INVALID, FOUR, is_bootstrap=True),
    "initial anchors under a shared CA": case(INVALID, ANCHORED, is_bootstrap=True),
    "initial record under a shared CA": case(INVALID, FOUR.with_record("d", MOVED), is_bootstrap=True),
    "admission by a majority": anchored_case(VALID, *asked("abc", ADMIT), ADMITTED),
    "admission by half": anchored_case(INVALID, *asked("ab", ADMIT), ADMITTED),
    "admission as a voter": anchored_case(INVALID, *asked("abc", ADMIT), ADMITTED.with_promoted("e")),
    "admission of another record": anchored_case(
        INVALID, *asked("abc", ADMIT), ANCHORED.with_record("e", record("e", "other"))
    ),
    "admission with a second change": anchored_case(
        INVALID, *asked("abc", ADMIT), *asked("d", UpdateMember(NEW_KEY)), ADMITTED.with_record("d", NEW_KEY)
    ),
    "admission whose CA another has taken since": anchored_case(
        INVALID,
        *asked("abc", ADMIT),
        *asked("abc", AdmitMember("f", record("f", "e"))),
        ADMITTED,
        ADMITTED.with_record("f", record("f", "e")),
    ),
    "addition without an anchor": anchored_case(INVALID, Membership(ANCHORED.voters, {"e": ADDRESS}, True), protocol=1),
    "replacement by a majority": anchored_case(VALID, *asked("abc", REPLACE), ANCHORED.with_record("d", NEW_ROOT)),
    "replacement by half": anchored_case(INVALID, *asked("ad", REPLACE), ANCHORED.with_record("d", NEW_ROOT)),
    "removal by a majority": anchored_case(VALID, *asked("abc", RemoveMember("d")), anchored("abc")),
    "removal by f + 1": anchored_case(INVALID, *asked("ab", RemoveMember("d")), anchored("abc")),
    "own update": anchored_case(VALID, *asked("d", UpdateMember(NEW_KEY)), ANCHORED.with_record("d", NEW_KEY)),
    "unrequested update": anchored_case(INVALID, ANCHORED.with_record("d", NEW_KEY)),
    "own address under a shared CA": case(VALID, signed("d", UpdateMember(MOVED)), FOUR.with_record("d", MOVED)),
    "requested demotion": anchored_case(VALID, *asked("d", Demote()), anchored("abc", "d")),
    "demotion that others requested": anchored_case(INVALID, *asked("abc", Demote()), anchored("abc", "d")),
    "promotion requested before the demotion": anchored_case(
        INVALID, *asked("e", Promote()), *asked("e", Demote()), anchored("abcde"), members=ADMITTED
    ),
    "migration": case(VALID, *accepted("abcd", MIGRATION.key), MIGRATION),
    "migration without one member": case(INVALID, *accepted("abc", MIGRATION.key), MIGRATION),
    "migration to other anchors": case(
        INVALID, *accepted("abcd", MIGRATION.key), MIGRATION.with_record("d", replace(NEW_ROOT, accepts_shared_ca=True))
    ),
    "migration that locks out the shared CA at once": case(INVALID, *accepted("abcd", ANCHORED.key), ANCHORED),
    "migration that drops a learner": case(INVALID, *accepted("abcd", MIGRATION.key), MIGRATION, members=WITH_LEARNER),
    "return to a shared CA": anchored_case(INVALID, FOUR),
    # Requests under trust anchors
    "request under the member's anchor": anchored_case(VALID, *asked("c", PAUSE)),
    "request under another member's anchor": anchored_case(INVALID, signed_under("a", "c", PAUSE)),
    "request under the former shared CA": anchored_case(INVALID, PAUSE_REQUEST, members=MIGRATION),
    "request to add a node without an anchor": anchored_case(INVALID, *asked("a", AddMember("e", "host"))),
    "admission request under a shared CA": case(INVALID, signed("d", REPLACE), members=make_membership("d")),
    "admission request before the upgrade": anchored_case(VALID, *asked("a", ADMIT), protocol=1),
    "admission request of a learner": anchored_case(INVALID, *asked("e", REPLACE), members=ADMITTED),
    "admission request for a member": anchored_case(INVALID, *asked("a", replace(REPLACE, replaces=False))),
    "replacement request for a non-member": anchored_case(INVALID, *asked("a", replace(ADMIT, replaces=True))),
    "admission request that accepts the shared CA": anchored_case(
        INVALID, *asked("a", AdmitMember("e", record("e", accepts_shared_ca=True)))
    ),
    "admission request without an anchor": anchored_case(INVALID, *asked("a", AdmitMember("e", MOVED))),
    "admission request with another member's CA": anchored_case(
        INVALID, *asked("a", AdmitMember("e", record("e", "d")))
    ),
    "admission request with an invalid address": anchored_case(
        INVALID, *asked("a", AdmitMember("e", record("e", host="a b")))
    ),
    "too many admission requests": anchored_case(
        INVALID, *(signed_under("a", "a", AdmitMember(f"n{i}", record(f"n{i}"))) for i in range(MAX_ADMISSIONS + 1))
    ),
    "removal request for a non-member": anchored_case(INVALID, *asked("a", RemoveMember("e"))),
    "update request for a new root": anchored_case(INVALID, *asked("d", UpdateMember(NEW_ROOT))),
    "update request for a new subject": anchored_case(
        INVALID, *asked("d", UpdateMember(replace(NEW_KEY, anchor=Anchor("CN=other", b"d"))))
    ),
    "update request without an anchor": anchored_case(INVALID, *asked("d", UpdateMember(MOVED))),
    "update request that accepts the shared CA again": anchored_case(
        INVALID, *asked("d", UpdateMember(record("d", accepts_shared_ca=True)))
    ),
    "update request for an anchor under a shared CA": case(INVALID, signed("d", UpdateMember(NEW_KEY))),
    "update request without a change": anchored_case(INVALID, *asked("d", UpdateMember(record("d")))),
    "update request before the upgrade": case(VALID, signed("d", UpdateMember(MOVED)), protocol=1),
    "too many update requests": anchored_case(
        INVALID, *asked("d", UpdateMember(NEW_KEY)), update_counts={"d": MAX_UPDATES}
    ),
    "demotion request of the last voter": anchored_case(INVALID, *asked("a", Demote()), members=anchored("a")),
    "too many demotion requests": anchored_case(INVALID, *asked("d", Demote()), demotion_counts={"d": MAX_DEMOTIONS}),
    "demotion request before the upgrade": case(VALID, signed("d", Demote()), protocol=1),
    "second migration request": anchored_case(INVALID, *asked("a", AcceptAnchors(MIGRATION.key))),
    "request with the last sequence number": anchored_case(INVALID, signed_under("c", "c", PAUSE, 2**62 - 1)),
    # Requests
    "request": case(VALID, PAUSE_REQUEST),
    "pause for a site without a step": case(VALID, signed("c", replace(PAUSE, stepless=("c",))), before=STARTED),
    "pause that blames only others": case(INVALID, signed("c", replace(PAUSE, stepless=("a",))), before=STARTED),
    "pause that names a stranger": case(INVALID, signed("c", replace(PAUSE, stepless=("c", "z"))), before=STARTED),
    "request with an invalid signature": case(INVALID, signed("c", PAUSE, b"false")),
    "request from a non-member": case(INVALID, signed("e", PAUSE)),
    "request with a revoked certificate": case(UNVERIFIED, PAUSE_REQUEST, is_current=lambda _: False),
    "upgrade with a revoked certificate": case(UNVERIFIED, upgrade(), protocol=1, is_current=lambda _: False),
    "replayed request": case(INVALID, PAUSE_REQUEST, PAUSE_REQUEST),
    "signed addition before the upgrade": case(VALID, signed("c", AddMember("e", "host")), protocol=1),
    "protocol signature as a request": case(INVALID, signed("c", AcceptProtocol(PROTOCOL_VERSION, 1))),
    "promotion request of a voter": case(INVALID, signed("c", Promote())),
    # Protocol upgrade
    "upgrade": case(VALID, upgrade(), MULTI_LABEL, protocol=1),
    "second upgrade": case(INVALID, upgrade()),
    "upgrade to an unknown protocol": case(INVALID, upgrade(protocol=99)),
    "upgrade without a voter": case(INVALID, upgrade("abc"), protocol=1),
    "upgrade without a learner": case(INVALID, upgrade(), protocol=1, members=WITH_LEARNER),
    "upgrade with signatures of another term": case(INVALID, upgrade(term=0), protocol=1),
    "upgrade with an invalid signature": case(
        INVALID, upgrade(d=signed("d", AcceptProtocol(PROTOCOL_VERSION, 1), b"")), protocol=1
    ),
    "upgrade with another node's signature": case(
        INVALID, upgrade(d=signed("a", AcceptProtocol(PROTOCOL_VERSION, 1))), protocol=1
    ),
    "upgrade with a timestamp": case(
        INVALID,
        upgrade(d=msgspec.structs.replace(signed("d", AcceptProtocol(PROTOCOL_VERSION, 1)), at=1.0)),
        protocol=1,
    ),
    "bootstrap protocol": case(VALID, upgrade(""), PAUSE_REQUEST, **BOOTSTRAP),
    "bootstrap protocol in a running cluster": case(INVALID, upgrade(""), before=STARTED, **BOOTSTRAP),
    "unsigned upgrade of a cluster without studies": case(INVALID, upgrade(""), protocol=7),
    "upgrade to an earlier protocol": case(INVALID, upgrade(protocol=7), protocol=6),
    "pause before the upgrade": case(VALID, PAUSE_REQUEST, before=STARTED, protocol=7),
    "refusal before the upgrade": case(VALID, REFUSAL, before=STARTED, protocol=7),
    "start before the upgrade": case(UNVERIFIED, MULTI_LABEL, protocol=7),
    "rollback request before the upgrade": case(UNVERIFIED, AUTHORIZED, before=TRAINED, protocol=7),
    "model before the upgrade": case(UNVERIFIED, NEXT, before=TRAINED, protocol=7),
    "sum before the upgrade": case(UNVERIFIED, masked(cohort()), before=STARTED, cohort=cohort(), protocol=7),
    # Sealed rounds
    "study from its start": case(VALID, *TRAINED, NEXT),
    "other initial model": case(INVALID, TRAINED[0], model(0, digest=DIGESTS[5])),
    "model of another study of this name": case(INVALID, replace(NEXT, study_digest=DIGESTS[0]), before=TRAINED),
    "times within the duration": case(VALID, replace(NEXT, duration_s=3.0, times=RoundTimes(1.0, 2.0)), before=TRAINED),
    "times beyond the duration": case(
        INVALID, replace(NEXT, duration_s=2.0, times=RoundTimes(1.0, 2.0)), before=TRAINED
    ),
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
    "final evaluation of another model": case(INVALID, replace(FINAL, digest=DIGESTS[5]), before=LAST),
    "training after the last round": case(INVALID, model(2, updates=4), before=LAST),
    "rollback after the final evaluation": case(
        INVALID,
        rollback(2, 0, round=3, request=REQUEST, because=OPERATOR_ROLLBACK_REASON, judged=GOOD),
        before=[*LAST, FINAL],
    ),
    # Rollbacks
    "requested rollback": case(VALID, AUTHORIZED, REQUESTED_ROLLBACK, before=TRAINED),
    "unrequested rollback": case(INVALID, REQUESTED_ROLLBACK, before=TRAINED),
    "rollback to another version": case(
        INVALID, AUTHORIZED, replace(REQUESTED_ROLLBACK, digest=DIGESTS[1], rolled_back_to=1), before=TRAINED
    ),
    "rollback to a later version": case(INVALID, replace(REQUESTED_ROLLBACK, rolled_back_to=7), before=TRAINED),
    "repeated rollback": case(
        INVALID,
        AUTHORIZED,
        REQUESTED_ROLLBACK,
        signed("c", AuthorizeRollback(REQUEST, SEALED_STUDY.digest, 0)),
        replace(REQUESTED_ROLLBACK, version=4, round=4, base=DIGESTS[0]),
        before=TRAINED,
    ),
    "rollback to the best model": case(VALID, TO_BEST, before=TRAINED),
    "rollback to a model that is not the best": case(
        INVALID, replace(TO_BEST, digest=DIGESTS[0], rolled_back_to=0), before=TRAINED
    ),
    "rollback from a good model": case(INVALID, replace(TO_BEST, judged=GOOD, because=""), before=TRAINED),
    # Secure aggregation
    "masked sum": case(VALID, masked(cohort()), before=STARTED, cohort=cohort()),
    "sum of an unknown cohort": case(UNVERIFIED, masked(cohort()), before=STARTED),
    "sum of another cohort": case(UNVERIFIED, masked(cohort()), before=STARTED, cohort=cohort(attempt=2)),
    "sum that is not stored locally": case(UNVERIFIED, masked(cohort()), before=STARTED, cohort=cohort(), stored=()),
    "sum of an earlier term's cohort": case(INVALID, masked(STALE), before=STARTED, cohort=STALE),
    "sum of a stopped study": case(INVALID, STOP, masked(cohort()), before=STARTED, cohort=cohort()),
    "model of a sum from before the stop": case(VALID, STOP, unmasked(1), before=MASKED, unmasked=unmask_result(1)),
    "second sum of a round": case(INVALID, masked(cohort()), before=MASKED, cohort=cohort()),
    "sum with too few share holders": case(INVALID, masked(FEW), before=STARTED, cohort=FEW),
    "sum with other members": case(INVALID, masked(cohort(), members=ALL), before=STARTED, cohort=cohort()),
    "sum that hides an absent site": case(INVALID, masked(cohort(), absent={}), before=STARTED, cohort=cohort()),
    "sum with less than this site's epsilon": case(
        INVALID,
        masked(cohort()),
        before=STARTED,
        cohort=cohort(),
        update=FinishedUpdate(REQUEST, "s", 1, DIGESTS[0], 0.5),
    ),
    "model of the sum": case(VALID, unmasked(1), before=MASKED, unmasked=unmask_result(1)),
    "model of a sum that is still masked": case(UNVERIFIED, unmasked(1), before=MASKED),
    "model of an invalid sum": case(INVALID, unmasked(1), before=MASKED, unmasked=UnmaskResult(cohort().id, None)),
    "model that differs from the sum": case(
        INVALID, unmasked(1, digest=DIGESTS[5]), before=MASKED, unmasked=unmask_result(1)
    ),
    "metrics that differ in the last digit": case(
        VALID, unmasked(1, judged=replace(GOOD, loss=0.1 + 1e-15)), before=MASKED, unmasked=unmask_result(1, GOOD)
    ),
    "results by class that differ in the last digit": case(
        VALID, unmasked(1, judged=by_class(0.9 + 1e-15)), before=MASKED, unmasked=unmask_result(1, by_class(0.9))
    ),
    "other results by class": case(
        INVALID, unmasked(1, judged=by_class(0.8)), before=MASKED, unmasked=unmask_result(1, by_class(0.9))
    ),
    "another ROC curve": case(
        INVALID,
        unmasked(1, judged=replace(GOOD, roc=(1000,) * 33)),
        before=MASKED,
        unmasked=unmask_result(1, replace(GOOD, roc=(999, *[1000] * 32))),
    ),
    "other AUROC": case(
        INVALID, unmasked(1, judged=replace(GOOD, auroc=0.9)), before=MASKED, unmasked=unmask_result(1, GOOD)
    ),
    "model without a sum": case(INVALID, model(1, updates=4), before=STARTED),
    "model without updates": case(INVALID, model(1), before=STARTED),
    "invalid sum abandoned": case(VALID, ABANDONED, before=MASKED, unmasked=UnmaskResult(cohort().id, None)),
    "valid sum abandoned": case(UNVERIFIED, ABANDONED, before=MASKED, unmasked=unmask_result(1)),
    "rollback that the sum's metrics call for": case(VALID, SUM_TO_BEST, before=FOURTH, unmasked=unmask_result(4, BAD)),
    "rollback with invented metrics": case(INVALID, SUM_TO_BEST, before=FOURTH, unmasked=unmask_result(4, GOOD)),
    "rollback between sums": case(INVALID, rollback(4, 1, because="x"), before=THREE_SUMS, waited_s=OVERDUE),
    "rollback to the best model without a sum": case(INVALID, SUM_TO_BEST, before=THREE_SUMS),
    "sum abandoned at the deadline": case(VALID, ABANDONED, before=MASKED, waited_s=OVERDUE),
    "other base at the deadline": case(INVALID, OTHER_BASE, before=AFTER_ABANDONED_SUM, waited_s=OVERDUE),
    "second sum of the same sites": case(VALID, masked(SAME_SITES), before=AFTER_ABANDONED_SUM, cohort=SAME_SITES),
    "second sum of other sites": case(INVALID, masked(OTHER_SITES), before=AFTER_ABANDONED_SUM, cohort=OTHER_SITES),
    "second sum without a silent site": case(INVALID, masked(WITHOUT_C), before=AFTER_SUM_OF_ALL, cohort=WITHOUT_C),
    "second sum without a site that refused": case(
        INVALID, REFUSAL, masked(WITHOUT_C), before=AFTER_SUM_OF_ALL, cohort=WITHOUT_C
    ),
    "second sum without a site that agreed": case(
        VALID, AGREEMENT, masked(WITHOUT_C), before=AFTER_SUM_OF_ALL, cohort=WITHOUT_C
    ),
    "sealed study without one site of an earlier sum": sealed_after_sum(INVALID, DIGESTS[1]),
    "sealed study without that site, on another model": sealed_after_sum(VALID, DIGESTS[5]),
    "final evaluation skipped at the deadline": case(VALID, SKIPPED, before=LAST, waited_s=OVERDUE),
    "final evaluation skipped before the deadline": case(UNVERIFIED, SKIPPED, before=LAST),
    "final evaluation skipped at the deadline of another study": case(
        UNVERIFIED, SKIPPED, before=LAST, waited_s={"other": 600.0}
    ),
    "sum that hides its encoding": case(
        INVALID, masked(cohort(encoding=2), reports=msgspec.UNSET), before=STARTED, cohort=cohort(encoding=2)
    ),
    "sum of three training sites and a validation-only one": case(
        VALID, masked(THREE_TRAIN), before=started(VALIDATED_STUDY), cohort=THREE_TRAIN
    ),
    "sum of two training sites and a validation-only one": case(
        INVALID, masked(TWO_TRAIN), before=started(VALIDATED_STUDY), cohort=TWO_TRAIN
    ),
    # Shared site metrics
    "sum with site reports": case(VALID, masked(REPORTING), **WITH_REPORTS),
    "sum without its site reports": case(INVALID, masked(REPORTING, reports={}), **WITH_REPORTS),
    "sum with an altered site report": case(
        INVALID, masked(REPORTING, reports=REPORTING.reports | {"c": SiteReport(4)}), **WITH_REPORTS
    ),
    "sum with reordered site reports": case(
        INVALID, masked(REPORTING, reports=dict(reversed(REPORTING.reports.items()))), **WITH_REPORTS
    ),
    "vote for a better model": case(VALID, voted(4, BETTER, is_better=True), **vote_state(BETTER)),
    "vote that is misreported": case(INVALID, voted(4, GOOD, is_better=True), **vote_state(GOOD)),
    "vote that is omitted": case(INVALID, voted(4, GOOD), **vote_state(GOOD)),
    "vote without site reports": case(INVALID, unmasked(1, is_better=True), before=MASKED, unmasked=unmask_result(1)),
    "rollback that the sites voted for": case(VALID, VOTED_BACK, **vote_state(BAD)),
    "model instead of the rollback that the sites voted for": case(
        INVALID, voted(4, BAD, is_better=False), **vote_state(BAD)
    ),
    "rollback that the sites did not vote for": case(INVALID, replace(VOTED_BACK, judged=GOOD), **vote_state(GOOD)),
}
