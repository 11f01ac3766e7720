"""The trainer verifies and counts variants itself, whatever its node claims."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.consent.approvals import Approvals, VariantApproval
from appliance.protocol.data_reports import DataState
from appliance.protocol.settings import Data, Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.process.trainer_approvals import TrainerApprovals

ORIGINAL = Study(name="base", rounds=Rounds(last=3), privacy=Privacy(sites=("a", "b", "c"), epsilon=1.0))


@pytest.fixture
def approvals(tmp_path):
    site = Approvals(tmp_path, "ask")
    site.add(ORIGINAL, "root")
    site.add_variants(VariantApproval(study=ORIGINAL, proposer="a", started_at=1.0, initial_model=None, count=2))
    return site


@pytest.fixture
def new_trainer(approvals, tmp_path):
    return lambda budget=9.0: TrainerApprovals(
        approvals, tmp_path / "trainer", lambda: {"digits": Data(epsilon=budget)}
    )


def order(name, kind="train", **training):
    study = replace(ORIGINAL, name=name, training=Training(**training))
    return WorkOrder(kind=kind, round=1, base=None, study=study, variant_of=ORIGINAL.digest)


def test_count_survives_restarts_and_ignores_repeated_work_and_initial_models(new_trainer):
    for each in (order("never-started", kind="first"), order("one"), order("one"), order("two"), order("one")):
        new_trainer().admit(each)
    new_trainer().require(order("two").study)

    for kind in ("first", "describe", "train", "judge"):
        with pytest.raises(OperatorError):
            new_trainer().admit(order("three", kind=kind))
    with pytest.raises(OperatorError):
        new_trainer().require(order("three").study)


@pytest.mark.parametrize(
    "claim",
    [
        order("one", batch_size=1),
        replace(order("one"), variant_of="sha256:" + "0" * 64),
        replace(order("one"), variant_of=UNSET),
    ],
)
def test_false_claim_of_the_node_is_rejected(new_trainer, claim):
    with pytest.raises(OperatorError):
        new_trainer().admit(claim)


def test_changed_data_ends_the_approval_of_variants_without_epsilon(approvals, new_trainer):
    new_trainer().admit_data(order("private"), lambda: DataState(revision=4))

    plain = replace(ORIGINAL, name="plain", privacy=Privacy(sites=("a", "b", "c")))
    approvals.add(plain, "root")
    approvals.add_variants(VariantApproval(study=plain, proposer="a", started_at=1.0, initial_model=None, count=2))
    original = WorkOrder(kind="train", round=1, base=None, study=plain, started_at=1.0)
    variant = replace(original, study=replace(plain, name="again"), started_at=2.0, variant_of=plain.digest)
    for each in (original, variant):
        new_trainer().admit_data(each, lambda: DataState(revision=3))

    with pytest.raises(OperatorError, match="changed"):
        new_trainer().admit_data(variant, lambda: DataState(revision=4))
    approvals.add(variant.study, "root")
    new_trainer().admit_data(variant, lambda: DataState(revision=4))


def test_private_variant_is_rejected_once_the_budget_is_removed(new_trainer):
    with pytest.raises(OperatorError, match="epsilon"):
        new_trainer(budget=None).admit(order("one"))


@pytest.mark.parametrize(
    "withdraw",
    [
        lambda site: site.remove_variants("base"),
        lambda site: site.remove_named("base"),
        lambda site: site.remove(ORIGINAL),
        lambda site: site.add_refusal(order("one").study, "root"),
    ],
)
def test_withdrawal_ends_a_running_variant_and_outlasts_a_plain_approval(approvals, new_trainer, withdraw):
    trainer = new_trainer()
    trainer.admit(order("one"))
    withdraw(approvals)
    approvals.add(ORIGINAL, "root")

    with pytest.raises(OperatorError):
        trainer.require(order("one").study)
    with pytest.raises(OperatorError):
        trainer.admit(order("one"))
