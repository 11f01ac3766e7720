"""The privacy ledger records spending before any release, and enforces the site's limit."""

import threading
from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import PrivacyError, StateError
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Data
from appliance.trainer.privacy.accounting import PrivacyPlan, compute_epsilon
from appliance.trainer.privacy.ledger import Ledger, PrivacyAccount
from appliance.trainer.privacy.ledger_entry import _STABLE_SPENT_KEY, LedgerEntry
from appliance.trainer.trainer import Trainer, TrainingResult
from appliance.trainer.training.checkpoint import TrainingState
from tests.unit.trainer.privacy.points import account, study, trainer

pytestmark = pytest.mark.slow

NEVER_STOP = threading.Event()


def train(
    site: Trainer, round_: int = 1, resume: TrainingState | None = None
) -> tuple[TrainingResult, list[TrainingState]]:
    states: list[TrainingState] = []
    base = site.initial_model()
    result = site.train(
        base, round=round_, stop=NEVER_STOP, resume=resume, checkpoint=lambda view: states.append(view().copy())
    )
    assert result is not None
    return result, states


def read_ledger(directory: Path) -> dict[str, LedgerEntry]:
    """Return the ledger's entries by study name."""
    entries = msgspec.json.decode((directory / "points.json").read_bytes(), type=dict[str, LedgerEntry])
    return {entry.study: entry for entry in entries.values()}


def test_release_is_recorded_first_and_charged_once(tmp_path: Path) -> None:
    site = trainer(tmp_path)
    assert read_ledger(tmp_path)["points"].spent.rounds == 0
    first, states = train(site)
    entry = read_ledger(tmp_path)["points"]
    assert (entry.spent.rounds, entry.handed_in) == (1, compute_digest(first.weights))
    assert 0 < site.epsilon == compute_epsilon((entry.spent,)) < 8

    # After a restart, the same update is requested again: the last checkpoint gives the same bytes at no cost.
    again = trainer(tmp_path)
    repeated, _ = train(again, resume=states[-1])
    assert repeated == first
    assert read_ledger(tmp_path)["points"] == entry

    # Resuming from an earlier checkpoint draws fresh noise, so the result is a new release and is charged.
    other, _ = train(again, resume=states[3])
    assert other.weights != first.weights
    assert other.counts == first.counts, "a repeated query returns the cached result"
    assert read_ledger(tmp_path)["points"].spent.rounds == 2


def test_training_beyond_planned_rounds_raises_privacy_error(tmp_path: Path) -> None:
    site = trainer(tmp_path, last=2)
    for _ in range(2):
        train(site)
    spent = site.epsilon
    with pytest.raises(PrivacyError, match=r"spent .*budget.* 2 rounds"):
        train(site)
    assert site.epsilon == spent <= 8


def test_site_limit_applies_to_all_studies_together(tmp_path: Path) -> None:
    whole = trainer(tmp_path, last=1)
    train(whole)
    assert whole.epsilon > 7, "alone, it may spend 8"
    before = (tmp_path / "points.json").read_bytes()
    second = trainer(tmp_path, limit=9.0, name="second", last=1)
    with pytest.raises(PrivacyError, match=r"the study second .* node\.toml allows 9 \(\[data\.points\]"):
        train(second)
    assert read_ledger(tmp_path)["second"].spent.rounds == 0
    assert (
        read_ledger(tmp_path)["points"]
        == msgspec.json.decode(before, type=dict[str, LedgerEntry])[study(last=1).digest]
    )
    train(trainer(tmp_path, limit=20.0, name="second", last=1))
    assert read_ledger(tmp_path)["second"].spent.rounds == 1


def test_study_exceeding_limit_is_rejected_before_releasing_sample_count(tmp_path: Path) -> None:
    train(trainer(tmp_path, last=1))
    before = (tmp_path / "points.json").read_bytes()
    with pytest.raises(PrivacyError, match="is spent"):
        account(tmp_path, limit=7.0, name="second")
    assert (tmp_path / "points.json").read_bytes() == before


@pytest.mark.parametrize("delta", [1e-9, 1e-5, 0.1, 0.9])
def test_site_limit_does_not_depend_on_the_studys_delta(tmp_path, delta):
    entry = LedgerEntry.new("s", PrivacyPlan(delta, 4.0, 1000, 200, 1, 1, 1.0, 3.73)).with_charge(1)  # epsilon 1
    assert Ledger(tmp_path, "d", {"d": Data(epsilon=0.95)}).limit_violation(study().digest, entry)
    assert not Ledger(tmp_path, "d", {"d": Data(epsilon=1.05)}).limit_violation(study().digest, entry)


def test_corrupt_ledger_is_error_rather_than_empty(tmp_path: Path) -> None:
    account(tmp_path)
    file = tmp_path / "points.json"
    file.write_bytes(file.read_bytes()[:-3])
    with pytest.raises(StateError, match="is damaged"):
        account(tmp_path)


def test_update_is_not_released_if_ledger_write_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site = trainer(tmp_path)

    def full(*_: object) -> None:
        raise StateError("the disk is full")

    monkeypatch.setattr("appliance.trainer.privacy.ledger.write_atomically", full)
    with pytest.raises(StateError, match="the disk is full"):
        train(site)


def test_ledger_format_is_readable_by_the_previous_release(tmp_path: Path) -> None:
    """Release 0.8 rejects unknown fields, and a site that downgrades must not lose its record of spent privacy."""
    train(trainer(tmp_path))
    (entry,) = msgspec.json.decode((tmp_path / "points.json").read_bytes()).values()
    assert entry.keys() <= {"study", "spent", "handed_in", "answers"}
    assert entry["spent"].keys() == {"plan", "rounds", "shares"}


def legacy_answers(entry: LedgerEntry) -> dict[str, bytes]:
    """Return the cached results that version 0.1 would have written."""
    return {question: answer for question, answer in entry.answers.items() if question != _STABLE_SPENT_KEY}


def test_legacy_spending_is_counted_conservatively_and_new_spending_exactly(tmp_path: Path) -> None:
    site = trainer(tmp_path, last=3)
    train(site)
    exact, file = site.epsilon, tmp_path / "points.json"
    entries = msgspec.json.decode(file.read_bytes(), type=dict[str, LedgerEntry])
    old = {digest: msgspec.structs.replace(entry, answers=legacy_answers(entry)) for digest, entry in entries.items()}
    stored = msgspec.json.format(msgspec.json.encode(old))
    file.write_bytes(stored)

    again = trainer(tmp_path, last=3)
    assert again.epsilon > exact
    assert file.read_bytes() == stored, "reading does not change the file"
    corrected = again.epsilon
    train(again, round_=2)
    entry = read_ledger(tmp_path)["points"]
    assert (entry.stable_spent.rounds, entry.spent.rounds) == (1, 2)
    assert corrected < again.epsilon < compute_epsilon((), (entry.spent,)) + exact
    assert trainer(tmp_path, last=3).epsilon == again.epsilon


def test_account_keeps_the_unit_with_which_it_began(tmp_path: Path) -> None:
    def reopen(directory: str, unit: str) -> str:
        ledger = Ledger(tmp_path / directory, "points", {})
        return PrivacyAccount(ledger, study(), train_size=500, validation_size=100, unit=unit).plan.unit

    assert [reopen("rows", "row"), reopen("rows", "person")] == ["row", "row"]
    assert reopen("persons", "person") == "person"
    with pytest.raises(PrivacyError, match="each person"):
        reopen("persons", "row")


def test_account_refuses_another_id_than_it_began_with(tmp_path: Path) -> None:
    def open_with(column: str) -> PrivacyAccount:
        ledger = Ledger(tmp_path, "points", {"points": Data(source="table", id=column)})
        return PrivacyAccount(ledger, study(), train_size=500, validation_size=100, unit="person")

    assert open_with("admission").plan == open_with("admission").plan
    with pytest.raises(PrivacyError, match="another id"):
        open_with("patient")
