"""``federate`` continues across a study's revisions, with its kept state and the amended hyperparameters."""

import contextlib
import copy
from types import SimpleNamespace

import msgspec
import pytest
import torch
from msgspec.structs import replace
from torch import nn
from torch.optim import SGD, Adam, lr_scheduler

from appliance.common.errors import OperatorError
from appliance.protocol.study import Amends, Study
from appliance.site import yielding
from appliance.site.pytorch.amended_state import STATE_MISFIT
from appliance.site.pytorch.kept_state import KeptObjects
from appliance.site.pytorch.personal_loop import PersonalLoop
from appliance.site.work_orders import AmendmentStart, FinalModel, SiteInfo, WorkOrder
from appliance.system.checksummed import write_checksummed
from p2pfl_node import federate
from tests.unit.site.one_site_study import AmendedStudy, OneSiteStudy, stepping

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]

SCHEDULERS = {
    "none": lambda optimizer, length: None,
    "cosine": lr_scheduler.CosineAnnealingLR,
    "lambda": lambda optimizer, length: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / length),
    "one cycle": lambda optimizer, length: lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], length),
    "sequential": lambda optimizer, length: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, length)], [1]
    ),
    "plateau": lambda optimizer, length: lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0),
}
BATCHES = 2


class OwnScheduler:
    def __init__(self, optimizer, length):
        self.optimizer = optimizer
        self.length = length

    def step(self):
        pass

    def state_dict(self):
        return {"length": self.length}

    def load_state_dict(self, state):
        self.length = state["length"]


def script(study=None, *, lr=0.1, kind=Adam, schedule="cosine", per_batch=False, keep="osv", decay=0.9, **arguments):
    """``keep`` has a letter each for the optimizer, the scheduler, the variables and the moving average."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    optimizer = kind(model.parameters(), lr=lr, weight_decay=1 - decay)
    length = arguments.get("steps") or arguments.setdefault("epochs", 4)
    scheduler = SCHEDULERS.get(schedule, schedule)(optimizer, length * BATCHES if per_batch else length)
    variables = {"decay": decay, "count": 0}
    average = copy.deepcopy(model)
    objects = {"o": optimizer, "s": scheduler, "v": variables, "a": average}
    run = SimpleNamespace(model=model, optimizer=optimizer, variables=variables, average=average, rates={})

    def evaluate():
        if schedule == "plateau":
            scheduler.step(1.0)
        return {"loss": model(torch.ones(2)).square().item()}

    arguments.setdefault("local", ["1.bias"])
    arguments.update(study.arguments if study else {})
    kept = [objects[letter] for letter in keep]
    for number in federate(model, evaluate, train_samples=20, val_samples=20, keep=kept, **arguments):
        run.rates[number] = optimizer.param_groups[0]["lr"]
        variables["count"] += 1
        for batch in range(BATCHES):
            optimizer.zero_grad()
            model(torch.randn(2)).square().backward()
            optimizer.step()
            if schedule not in ("none", "plateau") and (per_batch or batch == BATCHES - 1):
                scheduler.step()
    return run


def warm_up_script(study=None, *, then, lr=0.1, milestone=1, warm_up=2, epochs=4):
    """Step a warm-up only in the first epoch, and ``then`` change the rate in another way. Return the rates."""
    model = nn.Linear(2, 1)
    optimizer = SGD(model.parameters(), lr=lr)
    main = None
    if then == "cosine":
        main = lr_scheduler.CosineAnnealingLR(optimizer, epochs, eta_min=0.001)
        first = lr_scheduler.LinearLR(optimizer, 0.01, total_iters=1)
    else:
        if then == "milestone":
            main = lr_scheduler.MultiStepLR(optimizer, [milestone])
        first = lr_scheduler.LambdaLR(optimizer, lambda epoch: min(1, (epoch + 1) / warm_up))

    rates = {}
    arguments = study.arguments if study else {}
    for epoch in federate(model, None, train_samples=20, epochs=epochs, keep=[optimizer, main, first], **arguments):
        rates[epoch] = optimizer.param_groups[0]["lr"]
        optimizer.zero_grad()
        model(torch.ones(2)).square().backward()
        optimizer.step()
        if epoch == 0:
            first.step()
        elif main is not None:
            main.step()
        elif epoch == 1:
            optimizer.param_groups[0]["lr"] *= {"lower": 0.1, "raise": 2}[then]
    return rates


def count_steps(run):
    return int(run.optimizer.state[run.model[0].weight]["step"]) // BATCHES


def assert_same(one, other):
    torch.testing.assert_close(one.model.state_dict(), other.model.state_dict(), rtol=0, atol=0)


@pytest.fixture
def study(tmp_path, monkeypatch):
    return AmendedStudy(tmp_path, monkeypatch, last=4)


def train(study, *rounds, **settings):
    with study.training(*rounds):
        return script(study, **settings)


def uninterrupted(tmp_path, **settings):
    with OneSiteStudy(tmp_path / "calm", [1, 2, 3, 4]).running() as calm:
        return script(calm, **settings)


def try_amendment(study, **settings):
    """Return the author's error, or None."""
    study.failure = None
    with study.trying(), contextlib.suppress(SystemExit, OperatorError):
        script(study, **settings)
    return study.failure


@pytest.mark.ci_cases("cosine", "lambda")
@pytest.mark.parametrize("schedule", SCHEDULERS)
def test_amendment_without_a_change_gives_the_uninterrupted_model(tmp_path, study, schedule):
    expected = uninterrupted(tmp_path, schedule=schedule)
    train(study, 1, 2, schedule=schedule)
    study.amend()
    assert_same(train(study, 3, 3, 4, schedule=schedule), expected)


@pytest.mark.ci_cases("rate-cosine", "length-cosine", "rate-none", "length-lambda")
@pytest.mark.parametrize("schedule", sorted(SCHEDULERS.keys() - {"plateau"}))
@pytest.mark.parametrize("change", [{"lr": 0.01}, {"epochs": 6}], ids=["rate", "length"])
def test_changed_rate_or_length_takes_effect_at_the_kept_position(study, schedule, change):
    expected = script(schedule=schedule, **change).rates
    train(study, 1, 2, schedule=schedule)
    study.amend(last=change.get("epochs"))
    run = train(study, 3, 4, schedule=schedule, **change)
    assert run.rates == {2: expected[2], 3: expected[3]}
    assert count_steps(run) == 4


@pytest.mark.parametrize(
    ("then", "change"),
    [
        ("milestone", {}),
        ("lower", {}),
        ("raise", {}),
        ("milestone", {"lr": 0.01}),
        ("lower", {"lr": 0.01}),
        ("cosine", {"lr": 0.01}),
        ("milestone", {"milestone": 3}),
        ("lower", {"warm_up": 4}),
        ("cosine", {"epochs": 6}),
    ],
)
def test_rate_after_a_separate_warm_up_is_that_of_the_amended_script(study, then, change):
    expected = warm_up_script(then=then, **change)
    with study.training(1, 2, 3):
        warm_up_script(study, then=then)
    study.amend(last=change.get("epochs"))
    with study.training(4):
        assert warm_up_script(study, then=then, **change) == {3: pytest.approx(expected[3])}


@pytest.mark.parametrize(
    ("before", "change", "reset"),
    [
        ({"then": "milestone"}, {"warm_up": 4}, ("MultiStepLR", "LambdaLR")),
        ({"then": "raise"}, {"lr": 0.01}, ("LambdaLR",)),
        ({"then": "milestone", "milestone": 3}, {"milestone": 1}, ("MultiStepLR", "LambdaLR")),
    ],
)
def test_trial_asks_for_a_reset_if_the_state_does_not_determine_the_rate(study, notices, before, change, reset):
    with study.training(1, 2, 3):
        warm_up_script(study, **before)
    study.amend()
    with study.trying(), pytest.raises(OperatorError):
        warm_up_script(study, **before | change)
    assert study.failure.kind == STATE_MISFIT
    assert all(f"--reset {name}" in str(study.failure) for name in reset)

    study.study = study.first
    study.amend(reset=reset)
    with study.training(4):
        warm_up_script(study, **before | change)
    assert "schedule-behind" in notices


def test_rate_that_a_plateau_has_lowered_stays_lowered(tmp_path, study):
    before = uninterrupted(tmp_path, schedule="plateau").rates
    train(study, 1, 2, schedule="plateau")
    study.amend()
    assert train(study, 3, schedule="plateau", lr=0.01).rates[2] == pytest.approx(before[2] / 10)


def test_changed_values_take_effect_and_the_others_continue(study):
    train(study, 1, 2)
    study.amend()
    run = train(study, 3, decay=0.5)
    assert run.variables == {"decay": 0.5, "count": 3}
    assert run.optimizer.param_groups[0]["weight_decay"] == 0.5


def test_objects_can_be_added_removed_and_reordered(tmp_path, study):
    expected = uninterrupted(tmp_path)
    second = train(study, 1, 2)
    study.amend()
    run = train(study, 3, 4, keep="aso")
    assert_same(run, expected)
    assert run.variables["count"] == 2
    assert run.average[0].weight.equal(second.model[0].weight)


@pytest.mark.parametrize(("before", "after"), [("none", "cosine"), ("cosine", "none"), ("cosine", "lambda")])
def test_other_scheduler_begins_at_the_position_of_the_study(study, before, after):
    expected = script(schedule=after).rates
    train(study, 1, 2, schedule=before)
    study.amend()
    assert train(study, 3, schedule=after).rates == {2: expected[2]}


@pytest.mark.parametrize(("rounds", "stays_in_history"), [([3, 4], False), ([4], False), ([], False), ([], True)])
def test_withdrawal_before_a_committed_round_loses_nothing(tmp_path, study, rounds, stays_in_history):
    expected = expect_without_amendment(tmp_path, [1, 2, *rounds])
    train(study, 1, 2)
    study.amend(reset=("SGD", "local"))
    train(study, 3, kind=SGD, lr=0.001, keep="o", schedule="none")

    study.withdraw_uncommitted(stays_in_history=stays_in_history)
    run = train(study, *rounds)
    assert_same(run, expected)
    assert count_steps(run) == count_steps(expected)


def test_site_that_has_missed_an_amendment_keeps_the_state_of_an_earlier_one(study):
    train(study, 1)
    study.amend()
    train(study, 2)
    study.amendments = (replace(study.amendments[0], until=2),)
    study.amend()
    study.models[3] = study.models[2]
    study.amend()

    assert train(study, 4).variables["count"] == 3


def test_site_without_a_committed_round_begins_with_the_local_layers_of_the_corrected_script(study):
    def first_bias(initial):
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
        nn.init.constant_(model[1].bias, initial)
        with study.training(1):
            loop = federate(model, None, train_samples=20, epochs=4, local=["1.bias"], **study.arguments)
            return [model[1].bias.item() for _ in stepping(model, loop)]

    assert first_bias(50.0) == [50.0]
    del study.models[1]
    study.amend()
    assert first_bias(0.5) == [0.5]


def test_site_that_misses_the_repeat_of_the_first_revisions_round_does_not_continue_from_it(study):
    train(study, 1, 2, lr=9.0)
    del study.models[2]
    study.amend()
    study.models[2] = study.models[1]

    assert train(study, 3).variables["count"] == 2


def test_reference_model_stays_the_initial_one_at_a_site_whose_first_round_was_cut_off(tmp_path, study):
    expected = train(study, 1, keep="oa", schedule="none").average
    (state,) = tmp_path.glob("checkpoint/**/round-1")
    state.unlink()

    run = train(study, 2, keep="oa", schedule="none")
    torch.testing.assert_close(run.average.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_withdrawal_after_a_round_returns_to_the_earlier_rate(study, notices):
    expected = script().rates
    train(study, 1, 2)
    study.amend(reset=("SGD",))
    train(study, 3, kind=SGD, lr=0.001)

    study.study = study.first
    run = train(study, 4)
    assert (run.rates, run.variables["count"]) == ({3: expected[3]}, 4)
    assert "state-reset" in notices


@pytest.mark.parametrize("case", ["withdrawal first", "rollback first", "finished"])
def test_rollback_to_the_base_of_an_amendment_restores_the_kept_state(tmp_path, study, case):
    rounds = [] if case == "finished" else [5, 5, 6]
    expected = expect_without_amendment(tmp_path, [1, 2, *rounds], epochs=6)

    train(study, 1, 2, epochs=6)
    study.amend(last=6)
    train(study, 3, lr=9.0, epochs=6)
    if case == "withdrawal first":
        study.study = study.first
    train(study, 4, lr=0.1 if case == "withdrawal first" else 9.0, epochs=6)

    study.roll_back()
    if case == "rollback first":
        train(study, 5, lr=9.0, epochs=6)
        del study.models[5]
    study.study = study.first
    run = train(study, *rounds, epochs=6)
    assert_same(run, expected)
    assert count_steps(run) == count_steps(expected)


def expect_without_amendment(tmp_path, rounds, **settings):
    with OneSiteStudy(tmp_path / "absent", rounds).running() as absent:
        return script(absent, **settings)


@pytest.mark.parametrize("missed", [3, 5])
def test_rollback_restores_the_kept_state_of_a_site_that_has_missed_a_round(tmp_path, study, missed):
    def train_unless_missed(round_, **settings):
        if round_ == missed:
            study.models[round_] = study.models[round_ - 1]
        else:
            train(study, round_, epochs=6, **settings)

    later = [number for number in (5, 6) if number != missed]
    expected = expect_without_amendment(tmp_path, [1, 2, *later], epochs=6)
    train(study, 1, 2, epochs=6)
    study.amend(last=6)
    train_unless_missed(3, lr=9.0)
    train_unless_missed(4, lr=9.0)

    study.roll_back()
    study.study = study.first
    train_unless_missed(5)
    run = train(study, 6, epochs=6)
    assert_same(run, expected)
    assert count_steps(run) == count_steps(expected)


def test_rollback_discards_an_interrupted_round_that_the_site_does_not_repeat(study):
    train(study, 1, 2, epochs=6)
    study.amend(last=6)
    study.models[3] = study.models[2]
    train(study, 4, lr=9.0, epochs=6)

    del study.models[4]
    study.roll_back()
    study.study = study.first
    assert train(study, 5, epochs=6).variables["count"] == 3
    assert train(study, 6, epochs=6).variables["count"] == 4, "a restart does not follow the rollback again"


def test_site_follows_a_rollback_that_it_has_missed_although_another_amendment_has_begun(study):
    train(study, 1, 2, epochs=6)
    study.amend(last=6)
    train(study, 3, 4, lr=9.0, epochs=6)
    study.roll_back()
    study.amendments = (replace(study.amendments[0], can_be_undone=False),)
    study.amend()

    assert train(study, 6, epochs=6).variables["count"] == 3


def test_amendment_that_has_committed_nothing_leaves_the_previous_one_its_rollback(tmp_path, study):
    expected = expect_without_amendment(tmp_path, [1, 2, 4], epochs=4)
    train(study, 1, 2)
    study.amend()
    train(study, 3, lr=9.0)
    study.amend()
    train(study, 4, lr=5.0)

    del study.models[4]
    study.amendments = study.amendments[:-1]
    study.roll_back()
    study.study = study.first
    run = train(study, 4)
    assert_same(run, expected)
    assert count_steps(run) == count_steps(expected)


def roll_back_before(study, monkeypatch, number):
    ask = study._ask

    def roll_back_and_ask(kind, round_, base):
        if round_ == number:
            study.roll_back()
        return ask(kind, round_, base)

    monkeypatch.setattr(study, "_ask", roll_back_and_ask)


def test_running_script_returns_to_untrained_objects_that_only_the_amendment_has_saved(study, monkeypatch):
    train(study)
    study.amend()
    train(study, 1, kind=SGD)

    study.study = study.first
    roll_back_before(study, monkeypatch, 3)
    run = train(study, 2, 3)
    assert count_steps(run) == run.variables["count"] == 1


def test_running_script_returns_to_the_objects_that_its_amendment_has_reset(study, monkeypatch, notices):
    train(study, 1, 2, epochs=6)
    study.amend(last=6, reset=("Adam", "dict"))
    roll_back_before(study, monkeypatch, 5)
    run = train(study, 3, 4, 5, epochs=6)

    assert count_steps(run) == run.variables["count"] == 1
    assert not [notice for notice in notices if "behind" in notice]


def test_rollback_costs_two_further_states_on_the_disk(study):
    train(study, 1, 2, epochs=6)
    study.amend(last=6)
    train(study, 3, 4, 5, 6, epochs=6)

    rounds = sorted(int(path.name.split("-")[1]) for path in study.list_files() if path.name.startswith("round-"))
    assert rounds == [2, 2, 5, 6]


def test_personal_epochs_after_a_missed_rollback_begin_with_the_restored_state(tmp_path, monkeypatch):
    settings = {"schedule": "none", "personal_epochs": 1, "epochs": 5}
    study = AmendedStudy(tmp_path, monkeypatch, last=2)
    train(study, 1, 2, **{**settings, "epochs": 3})
    study.amend(last=4)
    with monkeypatch.context() as patch:
        patch.setattr(PersonalLoop, "_finish", lambda *_: iter(()))  # the site is down when the study ends
        train(study, 3, 4, **settings)

    study.roll_back()
    with study.finished():
        run = script(study, **settings)
    assert run.variables["count"] == 3, "two rounds and one personal epoch"


def test_personal_epochs_ignore_the_round_of_a_withdrawn_extension(tmp_path, monkeypatch):
    study = AmendedStudy(tmp_path, monkeypatch, last=2)
    settings = {"schedule": "none", "personal_epochs": 1}
    with monkeypatch.context() as patch:
        patch.setattr(PersonalLoop, "_finish", lambda *_: iter(()))  # they wait for the training hours
        train(study, 1, 2, epochs=3, **settings)
        study.amend(last=4)
        train(study, 3, epochs=5, **settings)

    study.withdraw_uncommitted()
    with study.finished():
        run = script(study, epochs=3, **settings)
    assert run.variables["count"] == 3, "two rounds and one personal epoch"


def test_first_round_of_an_amendment_keeps_its_state_although_the_model_is_unchanged(study):
    def pausing(optimizer, length):
        return lr_scheduler.LambdaLR(optimizer, lambda epoch: float(epoch != 2))

    train(study, 1, 2, schedule=pausing)
    study.amend()
    run = train(study, 3, 4, schedule=pausing)

    assert study.models[3] == study.models[2]
    assert count_steps(run) == run.variables["count"] == 4


def test_yielded_script_learns_of_a_rollback_before_the_studys_end(tmp_path, monkeypatch):
    amendment = AmendmentStart(Study("s").digest, after=2)
    earlier = WorkOrder("train", 1, None, Study("s"), amendments=(amendment,))
    write_checksummed(yielding.yielded_path(tmp_path, "s"), yielding.YIELDED_MAGIC, msgspec.json.encode(earlier))
    undone = replace(amendment, rollback=4)
    final = FinalModel("sha256:" + "0" * 64, started_at=1.5, trained_rounds=4, amendments=(undone,))
    info = SiteInfo(name="a", studies={"s": "finished"}, final_models={"s": final})
    monkeypatch.setattr(yielding, "wait_for_studies", lambda _: info)

    order = yielding.find_final_order(None, tmp_path, "s")
    assert msgspec.convert(order, WorkOrder).amendments == final.amendments


def test_trial_changes_no_file_and_runs_no_code_after_the_loop(study):
    train(study, 1, 2)
    files = study.list_files()
    study.amend()
    with study.trying(), pytest.raises(SystemExit):
        script(study, lr=0.01)
    assert (study.failure, study.list_files()) == (None, files)


@pytest.mark.parametrize(
    ("before", "after", "name"),
    [
        ({}, {"kind": SGD}, "SGD"),
        ({}, {"kind": lambda parameters, **rest: Adam([{"params": [each]} for each in parameters], **rest)}, "Adam"),
        ({}, {"kind": lambda parameters, **rest: Adam(parameters, amsgrad=True, **rest)}, "Adam"),
        ({"schedule": OwnScheduler}, {"schedule": OwnScheduler, "epochs": 5}, "OwnScheduler"),
    ],
)
def test_trial_names_the_object_that_needs_a_reset(study, before, after, name):
    train(study, 1, 2, **before)
    study.amend()
    error = try_amendment(study, **after)
    assert error.kind == STATE_MISFIT
    assert f"--reset {name}" in str(error)

    study.study = study.first
    study.amend(reset=(name,))
    assert try_amendment(study, **after) is None
    assert train(study, 3, **after).variables["count"] == 3


def test_trial_ignores_the_round_of_a_withdrawn_amendment(study):
    train(study, 1, 2)
    study.amend(reset=("SGD",))
    train(study, 3, kind=SGD)

    study.withdraw_uncommitted()
    study.amend()
    assert try_amendment(study, kind=SGD).kind == STATE_MISFIT


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_trial_after_a_withdrawal_has_the_state_with_which_the_study_continues(study, is_rolled_back):
    train(study, 1, 2)
    study.amend(reset=("SGD",))
    train(study, 3, kind=SGD)
    if is_rolled_back:
        study.roll_back()

    study.study = study.first
    study.amend(last=5)
    assert bool(try_amendment(study, kind=SGD)) == is_rolled_back


def test_reset_applies_once(study):
    train(study, 1, 2)
    study.amend(reset=("0",))
    train(study, 3)
    assert count_steps(train(study, 4)) == 2


def test_trial_rejects_an_unknown_reset(study):
    train(study, 1)
    study.amend(reset=("Adagrad",))
    assert "Adagrad" in str(try_amendment(study))


@pytest.mark.parametrize("change", [{"local": []}, {"same": {"classes": 3}}, {"steps": 8}, {"epochs": range(1, 5)}])
def test_trial_rejects_a_script_that_contradicts_the_study(study, change):
    train(study, 1, same={"classes": 2})
    study.amend()
    assert try_amendment(study, schedule="none", **change) is not None


def test_state_of_release_0_8_does_not_bring_its_rate_back(study, monkeypatch, notices):
    expected = script(lr=0.01).rates
    with monkeypatch.context() as patch:
        patch.setattr(KeptObjects, "extended", lambda self, _: self)  # without the records
        train(study, 1, 2)
    study.amend()
    run = train(study, 3, lr=0.01)
    assert (run.rates, count_steps(run)) == ({2: expected[2]}, 3)
    assert "state-unverified" in notices


def test_extension_continues_from_before_the_personal_epochs(tmp_path, monkeypatch):
    settings = {"schedule": "none", "personal_epochs": 1}
    expected = uninterrupted(tmp_path, epochs=5, **settings)
    study = AmendedStudy(tmp_path, monkeypatch, last=2)
    train(study, 1, 2, epochs=3, **settings)
    study.amend(last=4)
    run = train(study, 3, 4, epochs=5, **settings)
    assert list(run.rates) == [2, 3, 4]
    assert_same(run, expected)


@pytest.mark.parametrize(("last", "steps", "expected"), [(4, 14, range(4, 9)), (6, 8, range(4, 5))])
def test_remaining_steps_are_divided_by_the_remaining_rounds(study, last, steps, expected):
    train(study, 1, 2, steps=8)
    study.amend(last=last)
    assert list(train(study, 3, steps=steps).rates) == list(expected)


def test_trial_rejects_more_rounds_without_more_steps(study):
    train(study, 1, 2, 3, 4, steps=8)
    study.amend(last=5)
    assert try_amendment(study, steps=8) is not None


@pytest.mark.parametrize("settings", [{}, {"steps": 8}])
def test_script_that_its_site_has_started_continues_across_an_amendment(tmp_path, settings):
    class AmendedInRound3(OneSiteStudy):
        def _ask(self, kind, round_, base):
            if round_ == 3 and not self.study.amends:
                self.study = replace(self.study, amends=Amends(2, self.study.digest, self.study.digest))
                self._ask(kind, round_, base)
            return super()._ask(kind, round_, base)

    with AmendedInRound3(tmp_path, [1, 2, 3, 4]).running() as study:
        run = script(study, **settings)
    assert_same(run, uninterrupted(tmp_path, **settings))


def test_script_that_its_site_has_started_drops_the_notices_of_the_previous_revision(tmp_path):
    sent = {}

    class ExtendedInRound2(OneSiteStudy):
        def _ask(self, kind, round_, base):
            if round_ == 2:
                amends = Amends(2, self.study.digest, self.study.digest)
                self.study = replace(self.study, amends=amends, rounds=replace(self.study.rounds, last=4))
            update = super()._ask(kind, round_, base)
            sent[round_] = set(self.assignment.notices)
            return update

    with ExtendedInRound2(tmp_path, [1, 2]).running() as study:
        script(study, epochs=4)
    assert (sent[1], sent[2]) == ({"epochs"}, set())


def test_bundled_script_ends_without_a_failure_if_its_study_has_no_work(study):
    train(study, 1)
    with study.finished(), pytest.raises(SystemExit) as ending:
        script(study)
    assert ending.value.code == 0


def test_site_that_has_lost_its_state_says_so(tmp_path, notices):
    with OneSiteStudy(tmp_path, [3], order={"has_trained": True}).running() as study:
        script(study)
    assert "state-lost" in notices


@pytest.mark.parametrize("rounds", [[3, 4], [1, 4]])
@pytest.mark.parametrize(
    "settings",
    [{}, {"per_batch": True}, {"schedule": "one cycle", "per_batch": True}, {"steps": 10, "schedule": "lambda"}],
)
def test_late_site_has_the_rate_of_the_others(tmp_path, notices, rounds, settings):
    expected = script(keep="os", **settings).rates
    with OneSiteStudy(tmp_path, rounds).running() as late:
        rates = script(late, keep="os", **settings).rates
    assert rates == {number: expected[number] for number in rates}
    assert "schedule-behind" not in notices


@pytest.mark.parametrize("rounds", [[3, 4], [1, 4]])
@pytest.mark.parametrize("then", ["cosine", "lower"])
def test_late_site_says_that_it_has_guessed_the_steps_of_a_separate_warm_up(tmp_path, notices, rounds, then):
    with OneSiteStudy(tmp_path, rounds).running() as late:
        warm_up_script(late, then=then)
    assert "schedule-behind" in notices


def test_site_that_has_missed_nothing_gets_no_notice_for_a_separate_warm_up(tmp_path, notices):
    with OneSiteStudy(tmp_path, [1, 2, 3, 4]).running() as study:
        warm_up_script(study, then="cosine")
    assert "schedule-behind" not in notices
