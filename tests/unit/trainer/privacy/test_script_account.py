"""A private script's requests are charged before it trains, and nothing lowers the charge."""

import contextlib
import os
import threading

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from appliance.backup.ledgers import merge_ledgers
from appliance.common.errors import OperatorError, PrivacyError, StateError
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.site import private_rounds, units
from appliance.site.channel_messages import BeginRequest, Grant, Request, send
from appliance.site.script_channel import require_channel
from appliance.site.work import Work
from appliance.site.work_orders import RecordedStudy, WorkOrder, is_charged_to_ledger
from appliance.system.private_process import CHANNEL_VARIABLE
from appliance.trainer.privacy import ledger, ledger_lock
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from appliance.trainer.privacy.ledger_entry import read_entries
from appliance.trainer.privacy.script_account import ScriptAccount
from appliance.trainer.programs.charged_failures import ChargedFailures
from appliance.trainer.programs.script_channel import ScriptChannel
from appliance.trainer.units.server import ScriptLedger, UnitServer

STUDY = Study(
    name="dp",
    task=TaskSettings("script", data="rows", bundle=compute_digest(b"code")),
    rounds=Rounds(last=2),
    training=Training(batch_size=100),
    privacy=Privacy(exchange="sum", epsilon=1.0, mechanism="dp-sgd"),
)
DATASETS = {"rows": Data()}


@pytest.fixture(autouse=True)
def quick_calibration(monkeypatch):
    def calibrate(study, sigma, rows, cases, **_):
        delta = study.privacy.delta
        return PrivacyPlan(delta=delta, whole=sigma, rows=rows, cases=cases, rounds=2, steps=1, rate=1.0, noise=8.0)

    monkeypatch.setattr(ledger, "calibrate_plan", calibrate)


def begin(directory, kind="train", *, rows=1000, recorded=(), datasets=DATASETS, is_inquiry=False):
    request = BeginRequest(kind=kind, round=5, recorded_studies=recorded, is_inquiry=is_inquiry)
    return ScriptAccount(directory, STUDY, lambda: datasets).begin(request, rows, "row")


def charged(directory):
    return read_entries(directory / "rows.json")[STUDY.digest].spent.rounds


def test_each_attempt_at_one_round_is_charged_until_the_budget_is_spent(tmp_path):
    described = begin(tmp_path, "describe")
    first = begin(tmp_path)
    assert charged(tmp_path) == 1
    second = begin(tmp_path, rows=5)
    assert 0 < described.epsilon < first.epsilon < second.epsilon
    assert (described.steps, first.steps) == (0, 1)
    assert described.rows == second.rows

    with pytest.raises(PrivacyError):
        begin(tmp_path)
    assert begin(tmp_path, "judge").epsilon == second.epsilon
    assert charged(tmp_path) == 2


def test_inquiry_is_free_allows_no_steps_and_is_refused_once_the_budget_is_spent(tmp_path):
    assert begin(tmp_path, is_inquiry=True).steps == 0
    assert charged(tmp_path) == 0

    begin(tmp_path)
    begin(tmp_path)
    with pytest.raises(PrivacyError):
        begin(tmp_path, is_inquiry=True)


def test_dataset_limit_applies_as_of_each_request(tmp_path):
    first = begin(tmp_path)
    with pytest.raises(PrivacyError, match=r"node\.toml"):
        begin(tmp_path, datasets={"rows": Data(epsilon=first.epsilon * 1.01)})
    with pytest.raises(OperatorError, match="no data called"):
        begin(tmp_path, datasets={})
    assert charged(tmp_path) == 1


@pytest.mark.parametrize("kind", ["describe", "train", "judge"])
def test_reverted_ledger_grants_nothing(tmp_path, kind):
    assert is_charged_to_ledger(STUDY)
    begin(tmp_path, "describe")
    before = (tmp_path / "rows.json").read_bytes()
    begin(tmp_path)
    recorded = (RecordedStudy.of_study(STUDY, rounds=1, last_round=5),)
    begin(tmp_path, "judge", recorded=recorded)

    (tmp_path / "rows.json").write_bytes(before)
    with pytest.raises(PrivacyError, match="reverted"):
        begin(tmp_path, kind, recorded=recorded)


def test_restored_ledger_grants_nothing(tmp_path):
    begin(tmp_path / "backup")
    merge_ledgers(tmp_path / "backup", tmp_path / "lost", now=1.0)
    with pytest.raises(PrivacyError, match="restored"):
        begin(tmp_path / "backup")


def test_account_that_was_opened_earlier_erases_no_charge(tmp_path):
    begin(tmp_path, "describe")
    stale = Ledger(tmp_path, "rows", DATASETS)
    same = PrivacyAccount(Ledger(tmp_path, "rows", DATASETS), STUDY, 1000, 0)
    begin(tmp_path)

    PrivacyAccount(stale, replace(STUDY, name="other"), 1000, 0)
    assert charged(tmp_path) == 1
    same.charge_attempt()
    assert charged(tmp_path) == 2
    assert len(read_entries(tmp_path / "rows.json")) == 2


def test_locked_ledger_grants_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(ledger_lock, "TIMEOUT_S", 0.0)
    being_written = tmp_path / ".rows.json.abcdefgh.tmp"
    with ledger_lock.lock_ledgers(tmp_path):
        being_written.touch()
        with pytest.raises(StateError, match="locked"):
            begin(tmp_path)
        assert being_written.exists()
    assert begin(tmp_path).steps


@pytest.fixture
def connect(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:

        def connect(begin, count=None):
            np.savez(tmp_path / "a.npz", x=np.arange(1000))
            np.savez(tmp_path / "b.npz", x=np.arange(300))
            data = Data(path=tmp_path / "a.npz", held_out=tmp_path / "b.npz", privacy_unit="index")
            server = UnitServer(data, "rows", ScriptLedger(count=count, begin=begin))
            channel = stack.enter_context(contextlib.closing(ScriptChannel(server, tmp_path / "waits")))
            monkeypatch.setenv(CHANNEL_VARIABLE, channel.variables[CHANNEL_VARIABLE])
            return channel

        yield connect


def work(recorded=()):
    order = WorkOrder(kind="train", round=5, base=None, study=STUDY, recorded_studies=recorded)
    return Work(None, msgspec.json.decode(msgspec.json.encode(order)))


def test_script_gets_grants_and_refusals_through_its_socket(tmp_path, connect):
    connect(ScriptAccount(tmp_path, STUDY, lambda: DATASETS).begin)
    with pytest.raises(OperatorError, match="record"):
        private_rounds.begin(work(msgspec.UNSET))
    for rounds in (1, 2):
        assert private_rounds.begin(work()).steps
        assert charged(tmp_path) == rounds
    with pytest.raises(PrivacyError):
        private_rounds.begin(work())


def test_late_reply_does_not_count_for_the_next_request(connect):
    channel = connect(lambda request, *_: Grant(rows=request.round, steps=1, rate=1.0, noise=1.0, epsilon=1.0))
    send(channel.script_end, Request("old", BeginRequest(kind="train", round=4, recorded_studies=())))
    assert private_rounds.begin(work()).rows == 5


def test_script_gets_only_the_batches_that_are_charged(tmp_path, connect):
    connect(ScriptAccount(tmp_path, STUDY, lambda: DATASETS).begin)
    private_rounds.begin(work(), is_inquiry=True)
    with pytest.raises(OperatorError, match="charged"):
        next(units.draw_batch(1))

    private_rounds.begin(work())
    assert [records["x"].item() for records in units.draw_batch(1)] == [*range(1000)]  # at the grant's rate
    with pytest.raises(OperatorError, match="charged"):
        next(units.draw_batch(1))


def test_steps_before_the_first_round_follow_the_noisy_count_of_all_rounds(tmp_path, connect, monkeypatch):
    monkeypatch.setattr(ledger.SecureRandom, "normal", lambda _, count: np.ones(count))
    account = ScriptAccount(tmp_path, STUDY, lambda: DATASETS)
    connect(None, account.count)
    steps = units.steps_per_epoch(batch_size=1)
    assert charged(tmp_path) == 0

    connect(account.begin)
    assert private_rounds.begin(work()).rows == steps > 1000


def test_changed_unit_is_refused(tmp_path):
    begin(tmp_path)
    with pytest.raises(PrivacyError, match="each row"):
        ScriptAccount(tmp_path, STUDY, lambda: DATASETS).count(1000, "person")


def test_validation_units_can_be_read_repeatedly_but_not_afterwards(connect):
    connect(None)
    with contextlib.closing(units.ValidationUnits()) as validation:
        for _ in range(2):
            assert [records["x"].item() for records in validation] == [*range(300)]
    with pytest.raises(OperatorError, match="evaluate"):
        list(validation)


def test_run_without_an_account_is_refused(connect):
    connect(None)
    with pytest.raises(OperatorError, match="may not"):
        private_rounds.begin(work())


def test_bug_in_the_ledger_ends_the_wait(connect, monkeypatch):
    monkeypatch.setattr(threading, "excepthook", lambda _: None)
    channel = connect(lambda *_: 1 / 0)
    with pytest.raises(OperatorError, match="does not respond"):
        private_rounds.begin(work())
    channel.close()


def test_child_with_another_file_under_the_descriptor_has_no_ledger(tmp_path, monkeypatch):
    with (tmp_path / "file").open("w") as file:
        monkeypatch.setenv(CHANNEL_VARIABLE, f"{file.fileno()}:{os.fstat(file.fileno()).st_ino + 1}")
        with pytest.raises(OperatorError, match="launcher"):
            require_channel()


def test_script_that_keeps_failing_is_charged_again_only_on_changed_data(tmp_path):
    request = BeginRequest(kind="train", round=1, recorded_studies=())

    def attempt(revision, started_at=1.0):
        failures = ChargedFailures(tmp_path)  # each attempt has a new task process
        failures.on_data("study", started_at, revision)
        begin = failures.limit("study", lambda *_: Grant(rows=9, steps=1, rate=1.0, noise=1.0, epsilon=1.0))
        begin(request, 9, "row")
        failures.add("study", "a column is missing")

    attempt(0, started_at=0.0)  # the script that has created the initial model
    attempt(0)
    with pytest.raises(OperatorError, match="not tried again"):
        attempt(0)
    attempt(1)
