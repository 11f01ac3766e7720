"""The trainer verifies and counts variants itself, whatever its node claims."""

from unittest import mock

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.consent.approvals import Approvals, VariantApproval
from appliance.protocol.data_reports import DataState
from appliance.protocol.settings import Data, Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.process.trainer_approvals import TrainerApprovals
from appliance.trainer.programs.program_data import ProgramData
from appliance.trainer.programs.runner import ProgramRunner
from tests.unit.consent.argument_rules_helpers import ALLOWED, script

ORIGINAL = Study(name="base", rounds=Rounds(last=3), privacy=Privacy("sealed", sites=("a", "b", "c"), epsilon=1.0))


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

    plain = replace(ORIGINAL, name="plain", privacy=Privacy("sealed", sites=("a", "b", "c")))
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


SCRIPT = script("--lr 0.1")


def approve_sweep(approvals, allowed=ALLOWED):
    approvals.add(SCRIPT, "root")
    sweep = VariantApproval(
        study=SCRIPT, proposer="a", started_at=1.0, initial_model=None, count=1, allowed_arguments=allowed
    )
    approvals.add_variants(sweep)


def script_order(arguments, kind="train"):
    return WorkOrder(kind=kind, round=1, base=None, study=script(arguments), variant_of=SCRIPT.digest)


def test_script_needs_an_allowed_value_and_counts_from_its_initial_model(approvals, new_trainer):
    approve_sweep(approvals)
    with pytest.raises(OperatorError, match="--lr"):
        new_trainer().admit(script_order("--lr 0.2"))

    new_trainer().admit(script_order("--lr 0.03", kind="first"))
    with pytest.raises(OperatorError):
        new_trainer().admit(script_order("--lr -1", kind="first"))


def test_removing_a_value_ends_its_running_variant(approvals, new_trainer):
    approve_sweep(approvals)
    trainer = new_trainer()
    running = script_order("--lr 0.03")
    trainer.admit(running)
    trainer.require(running.study)

    approve_sweep(approvals, {"--lr": ("-1",)})
    with pytest.raises(OperatorError, match="--lr"):
        trainer.require(running.study)


@pytest.mark.parametrize("has_changed", [False, True])
def test_script_of_a_variant_is_prepared_only_with_the_data_of_its_original(
    approvals, new_trainer, tmp_path, has_changed
):
    approve_sweep(approvals)
    table = tmp_path / "rows.csv"
    table.write_text("x\n1\n")
    datasets = {"digits": Data("table", table)}
    directory = tmp_path / "trainer"
    original = WorkOrder(kind="train", round=1, base=None, study=SCRIPT, started_at=1.0)
    ProgramData(directory, original, DatasetWatch("digits", lambda: datasets))
    if has_changed:
        table.write_text("x\n1\n2\n")

    settings_for = mock.Mock(side_effect=OperatorError("the test starts no script"))
    runner = ProgramRunner(
        approvals=new_trainer(),
        settings_for=settings_for,
        read_datasets=lambda: datasets,
        socket=tmp_path / "socket",
        directory=directory,
        hand_over=mock.Mock(),
    )
    site = mock.MagicMock()
    site.__exit__.return_value = False
    with (
        mock.patch.object(DatasetWatch, "wait_for_export"),
        mock.patch("appliance.trainer.programs.runner.kill_descendants"),
        mock.patch("appliance.trainer.programs.runner.info_decoder"),
    ):
        runner.run(site, script_order("--lr 0.03"))
    assert settings_for.called is not has_changed, site.fail.call_args
