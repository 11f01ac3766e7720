"""The replicated rules by which a script's sums precede its study's training."""

import itertools

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.rounds.automatic_requests import AutoApprover
from appliance.federation.studies.retained_models import retained_models
from appliance.federation.studies.runnable import is_runnable
from appliance.federation.studies.state_machine import Studies
from appliance.federation.studies.variants import find_model_error
from appliance.protocol.approval_terms import Original
from appliance.protocol.model_metadata import MaskedSum
from appliance.protocol.operator_requests import BeginTraining, CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import Models, Privacy, Rounds, TaskSettings
from appliance.protocol.study import InitialModel, RecordedSums, Study
from appliance.protocol.transcript import Question, Transcript
from appliance.protocol.versioning import PROTOCOL_VERSION

SITES = ("a", "b", "c", "d")
CODE = compute_digest(b"code")
TASK = TaskSettings("script", "scans", options={"script": "train.py"}, bundle=CODE, sums=True)
STUDY = Study("s", task=TASK, rounds=Rounds(last=2, watch="loss"), privacy=Privacy(sites=SITES))
SUM = Question(compute_digest(b"sum"), floats=2, call="total=float[2]")
END = Question(compute_digest(b"end"), integers=1, is_final=True)


class Log:
    def __init__(self):
        self.studies = Studies()
        self.studies.protocol = PROTOCOL_VERSION
        self._requests = itertools.count()

    def submit(self, by, change):
        request = next(self._requests).to_bytes(16)
        self.studies.apply_change(CommittedChange(request, by, 7.0, change))
        self.studies = Studies.decode(self.studies.encode())
        return self.studies.requests.results[request]

    def start(self, study, **fields):
        first = InitialModel(Transcript(study.digest).digest, bundle=CODE)
        return self.submit("a", StartStudy(study, replace(first, **fields)))

    def run_sums(self, study, *questions, **fields):
        """Approve a study everywhere, and commit its first version and a sum for each question."""
        assert not self.start(study, **fields)
        for site in study.privacy.sites[1:]:
            assert not self.submit(site, SetApproval(study.name, study.digest, approves=True, note=f"by {site}"))

        state = self.studies.by_name[study.name]
        assert self.studies.apply_model(self.studies.build_plan(state).model_entry(1, "a", 4))
        for question in questions:
            plan = self.studies.build_plan(state)
            sites = plan.required_cohort(SITES)
            masked = MaskedSum(study.name, plan.round, 1, "a", plan.base, bytes(32), plan.base, sites, SITES, 4)
            assert self.studies.apply_masked_sum(masked.for_question(question))
            entry = replace(plan.model_entry(1, "a", 4), updates=len(sites), roster=bytes(32), question=question)
            assert self.studies.apply_model(replace(entry, digest=compute_digest(plan.base.encode())))

    @property
    def state(self):
        return self.studies.by_name["s"]

    def begin(self, by="a", sites=SITES, **fields):
        sums = RecordedSums(self.state.lineage.head.digest, sites, count=1)
        first = InitialModel(compute_digest(b"weights"), bundle=CODE, sums=sums)
        return self.submit(by, BeginTraining("s", self.state.digest, replace(first, **fields)))


def test_training_keeps_the_start_and_the_approvals_of_its_sums():
    log = Log()
    log.run_sums(STUDY, SUM, END)
    start = log.state.start
    totals = log.state.lineage.head.digest
    assert log.state.state == "open"
    assert not is_runnable(log.studies, log.state, SITES)

    assert not log.begin()
    assert (log.state.study, log.state.start, log.state.lineage.head) == (STUDY, start, None)
    assert log.state.terms_of("b").note == "by b"
    assert is_runnable(log.studies, log.state, SITES)
    assert totals in retained_models(log.studies, Models())


def test_training_can_not_begin_before_the_last_sum():
    log = Log()
    log.run_sums(STUDY, SUM)
    assert log.begin()


@pytest.mark.parametrize(
    "change",
    [
        {"by": "b"},
        {"sites": SITES[:3]},
        {"sums": UNSET},
        {"sums": RecordedSums(CODE, SITES, 1)},
        {"bundle": compute_digest(b"other")},
        {"source": CODE},
    ],
)
def test_only_the_starting_site_begins_the_training_with_the_committed_totals(change):
    log = Log()
    log.run_sums(STUDY, SUM, END)
    assert log.begin(**change)
    assert log.state.awaits_initial_model


def test_validation_only_site_adds_nothing():
    log = Log()
    log.run_sums(replace(STUDY, rounds=replace(STUDY.rounds, validation_only=("d",))), SUM, END)
    assert not log.begin(sites=SITES[:3])


def test_sums_of_a_sealed_study_are_masked():
    log = Log()
    log.run_sums(replace(STUDY, privacy=Privacy("sealed", sites=SITES)), SUM)
    assert log.studies.build_plan(log.state).uses_secagg


@pytest.mark.parametrize("privacy", [Privacy(sites=SITES, epsilon=1.0), Privacy("sealed", sites=SITES[:2])])
def test_private_study_and_study_of_two_sites_can_not_sum(privacy):
    assert Log().start(replace(STUDY, privacy=privacy))


def test_only_an_evaluation_starts_with_totals_and_only_with_recorded_ones():
    log = Log()
    log.run_sums(STUDY, SUM, END)
    assert not log.begin()
    sums = log.state.initial.sums

    evaluation = replace(STUDY, name="e", initial="study:s", rounds=Rounds(last=0, watch="loss"))
    assert log.start(replace(STUDY, name="t"), sums=sums)
    assert log.start(evaluation, sums=replace(sums, digest=CODE))
    assert not log.start(evaluation, sums=sums)
    assert not log.studies.by_name["e"].study.is_summing


def test_sum_without_one_site_needs_its_agreement():
    log = Log()
    log.run_sums(STUDY, SUM)
    log.run_sums(replace(STUDY, name="less", privacy=Privacy(sites=SITES[:3])))
    assert log.studies.awaits_agreement(log.studies.by_name["less"], SITES)


def test_differing_calls_end_the_study_with_both_shapes():
    log = Log()
    log.run_sums(STUDY)
    questions = {"a": SUM, "b": replace(SUM, call="total=float[3]")}
    assert not log.submit("a", SetStudyState("s", "stop", differing=("b",), questions=questions))
    assert log.state.state == "finished"
    assert "float[2]" in log.state.state_reason
    assert "float[3]" in log.state.state_reason


@pytest.mark.parametrize(("minimum", "approvals"), [(UNSET, 1), (2, 0)])
def test_automatic_approval_judges_the_settings_of_the_training(minimum, approvals):
    log = Log()
    assert not log.start(replace(STUDY, privacy=Privacy(sites=SITES, min_validation_samples=minimum)))
    assert len(AutoApprover("b", {CODE}, accept_code=True).poll(log.studies, 0.0)) == approvals


def test_variant_with_an_initial_file_must_give_the_model_of_its_original():
    base = compute_digest(b"file")
    log = Log()
    study = replace(STUDY, initial="model.safetensors")
    log.run_sums(study, SUM, END, base=base)
    assert not log.begin(base=base)
    assert not log.submit("b", SetApproval("s", study.digest, approves=True, variants=1))
    assert not log.submit("a", SetStudyState("s", "stop"))

    variant = replace(study, name="v")
    assert not log.start(variant, base=base)
    original = Original(study="s", digest=study.digest)
    assert not log.submit("b", SetApproval("v", variant.digest, approves=True, variant_of=original))
    studies = log.studies.by_name
    assert not find_model_error(studies, studies["v"], log.state.initial)
    assert find_model_error(studies, studies["v"], replace(log.state.initial, digest=CODE))
