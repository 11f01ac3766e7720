"""``privacy.min_validation_samples``: who may set it, who must approve it, and what a site then shares."""

import msgspec
import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.aggregation.site_reports import build_report
from appliance.common.errors import OperatorError
from appliance.consent.approvals import Approvals, VariantApproval
from appliance.federation.rounds.automatic_requests import AutoApprover
from appliance.node.study_start import _load_first_study
from appliance.protocol.model_metadata import Norms
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.sdk.review.builder import build_review
from appliance.site.work_orders import WorkOrder
from appliance.trainer.process.shared_status import SharedStatus
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer_jobs.row_counts import no_metrics_warning
from bench.intervals import count, draw
from tests.unit.federation.rounds.entries import Log
from tests.unit.federation.secagg.plain_sum import PlainSum
from tests.unit.node.api.entries import details
from tests.unit.node.api.reported_metrics_helpers import order_for, shared_counts

KEY = "privacy.min_validation_samples"
SHARED = Privacy("sum", site_metrics="shared", sites=("node0", "node1", "node2"))
LOWER = replace(SHARED, min_validation_samples=3)
USUAL = Study("s", task=TaskSettings("script"), rounds=Rounds(last=2), privacy=SHARED)
STUDY = replace(USUAL, privacy=LOWER)


def test_key_needs_own_code_and_no_epsilon():
    assert find_study_error(STUDY) == ""
    assert find_study_error(replace(STUDY, task=TaskSettings())).startswith(KEY)
    assert find_study_error(replace(STUDY, privacy=replace(LOWER, epsilon=1.0))).startswith(KEY)
    assert b"min_validation" not in msgspec.json.encode(USUAL)


@pytest.mark.parametrize("value", [0, 10])
def test_value_that_is_no_lower_minimum_is_rejected(value):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"min_validation_samples": value}, Privacy)


def test_trainer_that_accepts_all_still_needs_an_operators_approval(tmp_path):
    approvals = Approvals(tmp_path, "all", accept_code=True)
    trainer = TrainerApprovals(approvals, tmp_path, dict)
    order = WorkOrder("train", 1, None, STUDY)
    status = SharedStatus.create()
    status.set_study(STUDY)

    trainer.require(USUAL)
    with pytest.raises(OperatorError):
        trainer.admit(order)

    approvals.add(STUDY, "alice")
    trainer.admit(order)
    assert not status.is_revoked(approvals)

    approvals.remove(STUDY)
    assert status.is_revoked(approvals)
    with pytest.raises(OperatorError):
        trainer.require(STUDY)


@pytest.mark.parametrize("original", [USUAL, STUDY, replace(USUAL, task=TaskSettings())])
def test_approval_of_variants_does_not_cover_the_key(tmp_path, original):
    approvals = Approvals(tmp_path, "ask")
    approvals.add(original, "alice")
    approvals.add_variants(VariantApproval(study=original, proposer="node0", started_at=0, initial_model=None, count=3))
    variant = replace(original, name="variant", privacy=LOWER)
    order = WorkOrder("train", 1, None, variant, variant_of=original.digest)

    with pytest.raises(OperatorError, match=f"built-in task|{KEY}"):
        TrainerApprovals(approvals, tmp_path, dict).admit(order)


def test_auto_approver_leaves_the_study_to_the_operator():
    log = Log()
    log.start("lower", task=STUDY.task, privacy=Privacy("sealed", min_validation_samples=3))
    log.start("usual", task=STUDY.task)
    [request] = AutoApprover("node1", accept_code=True).poll(log.studies, 100.0)
    assert request.change.study == "usual"


@pytest.mark.parametrize(("study", "is_named"), [(STUDY, True), (USUAL, False)])
def test_review_lists_the_key_among_the_risks(study, is_named):
    [risks] = [each for each in build_review(details(study), [], "node1").sections if each.key == "risks"]
    assert any(KEY in text for topic in risks.topics for text in topic.texts) == is_named


@pytest.mark.parametrize(
    ("privacy", "samples", "shared"),
    [(LOWER, 3, 3), (LOWER, 2, 0), (SHARED, 9, 0), (Privacy("sum", min_validation_samples=5), 5, 0)],
)
def test_script_shares_metrics_from_the_minimum_and_check_warns_below(privacy, samples, shared):
    metrics = {"loss": 0.5}
    assert shared_counts(order_for(metrics, privacy), metrics, samples).cases == shared
    assert (KEY in no_metrics_warning(replace(STUDY, privacy=privacy), samples)) == (not shared)


def test_warning_for_a_built_in_task_does_not_offer_the_key():
    assert KEY not in no_metrics_warning(Study("s"), 3)


def test_site_report_keeps_the_minimum_for_a_class():
    counts = count(*draw(np.random.default_rng(0), 9, 0.5))
    assert counts.answers[2].min() >= LOWER.validation_minimum
    weights = {"weight": np.zeros(1, np.float32)}

    round_ = PlainSum(weights, [(weights, 20)] * 3, LOWER, statistics=counts.encode(), classes=2)

    metrics = round_.reports["node0"].metrics
    assert (metrics.samples, metrics.auroc, metrics.f1, metrics.sensitivity) == (9, None, None, UNSET)


def test_scripts_auroc_of_few_samples_is_not_shared_by_name():
    counts = Counts.of(3, 0, 0.3).with_own({"auroc": 0.5, "dice": 0.75})
    metrics = build_report(9, counts, Norms(parameters=1.0, batch_norm=0.0)).metrics
    assert (metrics.auroc, metrics.own) == (None, {"dice": 0.75})


def test_study_with_the_key_does_not_start_by_itself(tmp_path):
    (tmp_path / "study.toml").write_text('name = "s"\ntask.name = "script"\nprivacy.min_validation_samples = 3\n')
    with pytest.raises(OperatorError, match="study start"):
        _load_first_study(tmp_path / "study.toml")
