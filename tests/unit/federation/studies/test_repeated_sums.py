"""Which sums a study may repeat with one site more or less, according to the replicated state."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.studies import repeated_sums
from appliance.federation.studies.repeated_sums import Sum, SumHistory
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import MaskedSum
from appliance.protocol.operator_requests import ProtocolUpgrade, SetApproval
from appliance.protocol.settings import Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.transcript import Question
from appliance.protocol.versioning import PREVIOUS_VERSION, PROTOCOL_VERSION
from tests.unit.federation.rounds.entries import Log

MEMBERS = tuple(f"node{number}" for number in range(5))
FOUR = MEMBERS[:4]
THREE = MEMBERS[:3]
SCRIPT = TaskSettings("script", "visits")
IMAGES = TaskSettings("image-classification", "scans", options={"classes": ["a", "b"], "last_layer": "computed"})
PRIVATE = Privacy(epsilon=1.0)
ZEROS = InitialModel(compute_digest(b"zeros"))
OTHER = InitialModel(compute_digest(b"other"))


def table(*numbers, **options):
    return TaskSettings("tabular", "visits", options={"label": "y", "numbers": [*numbers], **options})


def analysis(*numbers, method="summary", **options):
    options = {"numbers": [*numbers], "analyses": [{"method": method}], **options}
    return TaskSettings("statistics", "visits", options=options, kind="analysis")


class History(Log):
    def __init__(self, protocol=PROTOCOL_VERSION):
        super().__init__()
        self.studies.protocol = protocol

    def begin(self, name, task=SCRIPT, model=ZEROS, **settings):
        study = Study(name, task=task, **{"rounds": Rounds(last=9), **settings})
        if task.is_built_in:
            model = replace(model, task=f"{task.name} task (0123456789ab)")
        if task.name == "tabular":
            model = replace(model, columns=2, classes=2)
        # The state is added directly, because these settings need not be complete.
        self.studies.by_name[name] = StudyState(study=study, initial=model, started_by="node0", started_at=0.0)
        self.studies._index = None
        self.commit(name, model.digest)

    def plan(self, name):
        return self.studies.build_plan(self.studies.by_name[name])

    def commit(self, name, digest, **fields):
        entry = self.plan(name).model_entry(1, "node0", len(MEMBERS))
        assert self.studies.apply_model(replace(entry, digest=digest, **fields))

    def sum(self, name, members, rounds=1):
        for _ in range(rounds):
            plan = self.plan(name)
            fields = name, plan.round, 1, "node0", plan.base, bytes(32), plan.base, members, MEMBERS, len(MEMBERS), {}
            question = None if plan.study.kind.has_model else Question(plan.base)
            assert self.studies.apply_masked_sum(MaskedSum(*fields).for_question(question))
            digest = compute_digest(f"{plan.base} {members}".encode())
            self.commit(name, digest, updates=len(members), roster=bytes(32), study_digest=plan.study.digest)

    def exposed(self, name, summed, members=MEMBERS):
        restored = Studies.decode(self.studies.encode())
        assert restored.encode() == self.studies.encode()
        plan = restored.build_plan(restored.by_name[name])
        return {each.site for each in plan.find_exposures(summed, members)}


CASES = {
    "same model": ({}, {}, True),
    "other seed": ({}, {"training": Training(seed=5)}, True),
    "other model": ({}, {"model": OTHER}, False),
    "other data": ({}, {"task": replace(SCRIPT, data="other")}, False),
    "evaluation": ({}, {"initial": "study:first", "rounds": Rounds(last=0)}, False),
    "reported epsilon": ({"privacy": PRIVATE}, {"privacy": PRIVATE}, True),
    "private script": ({}, {"privacy": replace(PRIVATE, mechanism="dp-sgd")}, False),
    "trusted sites": ({"privacy": Privacy(trusted_sites=True)}, {"privacy": Privacy(trusted_sites=True)}, False),
    "public digits": ({"task": TaskSettings()}, {"task": TaskSettings()}, False),
    "common column": ({"task": table("age", "bmi")}, {"task": table("age"), "model": OTHER}, True),
    "other columns": ({"task": table("age")}, {"task": table("bmi"), "model": OTHER}, False),
    "private table": ({"task": table("age")}, {"task": table("age"), "privacy": PRIVATE}, False),
    "trees": (
        {"task": table("age", model="trees", categories={"sex": ["f", "m"]})},
        {"task": table("bmi", model="trees", categories={"sex": ["f", "m"]}), "model": OTHER},
        True,
    ),
    "last layer": ({"task": IMAGES}, {"task": IMAGES, "model": OTHER}, True),
    "analysis": ({"task": analysis("age", "bmi")}, {"task": analysis("age", method="count")}, True),
    "derived column": (
        {"task": analysis("age")},
        {"task": analysis("years", derived={"years": {"of": "age"}})},
        True,
    ),
    "analysis of other columns": ({"task": analysis("age")}, {"task": analysis("bmi")}, False),
    "training after an analysis": ({"task": analysis("age")}, {"task": table("age")}, False),
}


@pytest.mark.parametrize(("earlier", "later"), [(FOUR, THREE), (THREE, FOUR)], ids=["less", "more"])
@pytest.mark.parametrize("case", CASES)
def test_site_is_exposed_only_if_the_sums_can_be_subtracted(case, earlier, later):
    first, second, is_exposed = CASES[case]
    log = History()
    log.begin("first", **first)
    log.sum("first", earlier, rounds=2)
    assert log.set_state("first", "delete") == ""
    log.begin("second", **second)

    assert log.exposed("second", later) == ({"node3"} if is_exposed else set())
    assert not log.exposed("second", earlier)
    assert not log.exposed("second", later, members=THREE)


@pytest.mark.parametrize("model", ["network", "trees"])
def test_agreement_for_one_cohort_releases_no_other(model):
    log = History()
    log.begin("first", task=table("age", model=model))
    log.sum("first", FOUR, rounds=2)
    log.begin("cohort", task=table("age", model=model, where={"age": {"from": 60}}), model=OTHER)
    log.sum("cohort", THREE, rounds=2)

    log.begin("whole", task=table("age", model=model), model=OTHER)
    assert log.exposed("whole", THREE) == {"node3"}


def test_two_sites_less_expose_nobody():
    log = History()
    log.begin("first")
    log.sum("first", MEMBERS, rounds=2)
    log.begin("second")
    assert not log.exposed("second", THREE)


def test_validation_only_site_is_left_out_of_the_sum():
    log = History()
    log.begin("first")
    log.sum("first", FOUR, rounds=2)
    log.begin("second", rounds=Rounds(last=9, validation_only=("node3",)))
    assert log.exposed("second", FOUR) == {"node3"}


def test_trusted_study_can_not_expose_a_site_of_a_secure_sum():
    log = History()
    log.begin("first")
    log.sum("first", FOUR, rounds=2)
    log.begin("second", privacy=Privacy(trusted_sites=True))
    assert log.exposed("second", THREE) == {"node3"}


@pytest.mark.parametrize(("version", "exposed"), [(2, {"node3"}), (3, set())])
def test_continued_model_exposes_a_site_only_if_it_was_trained_further(version, exposed):
    log = History()
    log.begin("first")
    log.sum("first", FOUR, rounds=3)
    source = log.studies.by_name["first"].lineage.get(version).digest
    log.begin("second", model=replace(OTHER, source=source), initial="study:first")
    assert log.exposed("second", THREE) == exposed


def test_agreement_covers_identical_analyses_only():
    log = History()
    for name, sites in ("four", FOUR), ("three", THREE):
        log.begin(name, analysis("age"))
        log.sum(name, sites)
    log.begin("same", analysis("age"))
    log.begin("other", analysis("age", method="count"))
    assert (log.exposed("same", THREE), log.exposed("other", THREE)) == (set(), {"node3"})


def test_agreement_ends_with_a_refusal_that_does_not_repeat_it():
    log = History()
    log.begin("first")
    log.sum("first", FOUR, rounds=2)
    log.begin("second")
    approval = SetApproval("second", log.studies.by_name["second"].digest, approves=True)
    refusal = replace(approval, approves=False)

    for decision, is_exposed in [
        (approval, True),
        (replace(approval, allows_repeat=True), False),
        (approval, False),
        (refusal, True),
        (replace(refusal, allows_repeat=True), False),
        (approval, True),
    ]:
        assert log.submit("node3", decision) == ""
        assert bool(log.exposed("second", THREE)) is is_exposed


def test_upgrade_records_the_sums_of_stored_studies():
    log = History(PREVIOUS_VERSION)
    log.begin("first", table("age"))
    log.sum("first", FOUR, rounds=2)
    assert log.studies.sums == SumHistory()

    log.studies.upgrade(ProtocolUpgrade(PROTOCOL_VERSION, {}))
    log.begin("second", table("age"), OTHER)
    assert log.exposed("second", THREE) == {"node3"}


def test_history_is_bounded_and_rounds_displace_no_start(monkeypatch):
    monkeypatch.setattr(repeated_sums, "MAX_ROUNDS", 3)
    monkeypatch.setattr(repeated_sums, "MAX_NAMES", 10)
    each = Sum("first", "update", FOUR)
    history = SumHistory()
    for key in "abc":
        history = history.with_starts({key: each})
    for key in "defghi":
        history = history.with_rounds({key: each})
    assert [key for key in "abcdefghi" if history.find(key)] == [*"bcghi"]
