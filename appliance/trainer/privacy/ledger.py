"""The privacy ledger: the budget that all studies have spent on one dataset. Only the trainer writes it.

Each release is recorded before it leaves the trainer, so the ledger never undercounts, even after a crash. A repeated
query returns the cached result at no cost.

Studies without a privacy budget are not recorded, because their privacy loss is unbounded.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.errors import PrivacyError, StateError
from appliance.common.ids import DataName, Digest, StudyName
from appliance.protocol.metric_noise import SIZES_FRACTION
from appliance.protocol.privacy_limit import LIMIT_DELTA
from appliance.protocol.study import Study
from appliance.system.files import prepare_directory, read_if_exists, write_atomically
from appliance.trainer.privacy.accounting import (
    PrivacyPlan,
    PrivacySpent,
    calibrate_plan,
    compute_epsilon,
    full_budget_sigma,
)
from appliance.trainer.privacy.restore_record import RECONCILE_COMMAND, RECORD_NAME, UNBOUNDED_EPSILON, read_record
from appliance.trainer.privacy.secure_random import SecureRandom

_MIN_FRACTION = 1e-12
"""Smaller budget fractions are rounding errors."""
_STABLE_SPENT_KEY = "spent since each row is dealt out for itself"
"""The key under which ``LedgerEntry.answers`` stores ``stable_spent``. It is on disk, so never change it. A new field
would not work, because version 0.1 rejects unknown fields, whereas it preserves all keys of ``answers``."""


class LedgerEntry(Struct, frozen=True, forbid_unknown_fields=True):
    """One study's entry in the ledger.

    Attributes:
        study: the study's name.
        spent: the budget that the study has spent so far.
        handed_in: the digest of the weights most recently submitted, so that submitting them again costs nothing.
        answers: the cached results of noisy queries (column statistics and evaluations), by query key.
    """

    study: StudyName
    spent: PrivacySpent
    handed_in: Digest | None = None
    answers: dict[str, bytes] = {}

    def __post_init__(self) -> None:
        """Reject an entry whose ``stable_spent`` can't be decoded."""
        _ = self.stable_spent

    @classmethod
    def new(cls, study: StudyName, plan: PrivacyPlan) -> Self:
        """Return the entry for a new study."""
        spent = PrivacySpent(plan)
        return cls(study, spent, answers={_STABLE_SPENT_KEY: _encode_spent(spent)})

    @property
    def stable_spent(self) -> PrivacySpent:
        """The part of ``spent`` that was charged under a stable train/validation split.

        The remainder is from version 0.1, which redrew a table's validation set whenever a row was added or removed.
        """
        encoded = self.answers.get(_STABLE_SPENT_KEY)
        rounds, shares = (0, 0.0) if encoded is None else msgspec.json.decode(encoded, type=tuple[int, float])
        return PrivacySpent(self.spent.plan, rounds, shares)

    def with_charge(self, rounds: int = 0, fraction: float = 0.0) -> Self | None:
        """Return the entry after an additional charge, or None if that exceeds the study's budget."""
        spent, stable = self.spent.with_charge(rounds, fraction), self.stable_spent
        if spent is None:
            return None
        stable = replace(stable, rounds=stable.rounds + rounds, shares=stable.shares + fraction)
        return replace(self, spent=spent, answers={**self.answers, _STABLE_SPENT_KEY: _encode_spent(stable)})

    def exhausted(self) -> Self:
        """Return the entry after the study has spent its entire budget."""
        rest = self.spent.exhausted().since(self.spent)
        return self.with_charge(rest.rounds, max(rest.shares, 0.0)) or self


def _encode_spent(stable: PrivacySpent) -> bytes:
    return msgspec.json.encode((stable.rounds, stable.shares))


class Ledger:
    """The ledger of one dataset, stored as ``NAME.json``. Only one process at a time may use it."""

    def __init__(self, directory: Path, data: DataName, limit: float | None) -> None:
        """``limit`` is the maximum total epsilon over all studies, or None for no limit. Raises StateError."""
        prepare_directory(directory)
        self._path = directory / f"{data}.json"
        self._data = data
        self._limit = limit
        self._entries = read_entries(self._path)
        self._restore = read_record(directory)

    def get(self, study: Digest) -> LedgerEntry | None:
        """Return a study's entry."""
        return self._entries.get(study)

    def put(self, study: Digest, entry: LedgerEntry) -> None:
        """Write an entry durably. Call this before releasing the result that it pays for. Raises StateError."""
        entries = {**self._entries, study: entry}
        write_atomically(self._path, encode_entries(entries))
        self._entries = entries

    def limit_violation(self, study: Digest, entry: LedgerEntry) -> str:
        """Return an error message if this entry would exceed the dataset's epsilon limit, otherwise an empty string."""
        if self._limit is None:
            return ""
        exhausted = self._restore.exhausted.get(self._data, {})
        others = (
            other.exhausted() if digest in exhausted else other
            for digest, other in self._entries.items()
            if digest != study
        )
        # The plans of these studies are lost, so their budgets add up (basic composition).
        unplanned = sum(budget or 0.0 for digest, budget in exhausted.items() if digest not in self._entries)
        if unplanned >= UNBOUNDED_EPSILON:
            return (
                f"the privacy budget of the data {self._data} counts as spent: a restore lost the account of a study "
                f"with a delta above {LIMIT_DELTA:g}; in {self._path.with_name(RECORD_NAME)}, replace 1e300 with the "
                "most that it can have spent, such as the dataset's budget at that time"
            )
        epsilon = _total_epsilon(*others, entry, delta=LIMIT_DELTA) + unplanned
        if epsilon <= self._limit:
            return ""
        return (
            f"the privacy budget of the data {self._data} is spent: continuing the study {entry.study} would "
            f"bring it to epsilon {epsilon:.3g} at delta {LIMIT_DELTA:g}, but node.toml allows {self._limit:g} "
            f"([data.{self._data}] epsilon)"
        )

    def require_current(self, study: Study) -> None:
        """Raise PrivacyError if a restore may have lost what a study, or any other, has spent."""
        if self._restore.is_outdated(self._data):
            raise PrivacyError(
                f"the privacy ledger of the data {self._data} was restored from a backup, and may lack what was spent "
                f"since; run {RECONCILE_COMMAND}"
            )
        if study.digest in self._restore.exhausted.get(self._data, {}):
            raise PrivacyError(
                f"the study {study.name} counts as having spent its privacy budget here, because this site was "
                "restored from a backup; to continue, start another study"
            )


def read_entries(path: Path) -> dict[Digest, LedgerEntry]:
    """Return the entries of a ledger file, which may be missing. Raises StateError."""
    content = read_if_exists(path)
    try:
        return {} if content is None else msgspec.json.decode(content, type=dict[Digest, LedgerEntry])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        # Starting a new ledger would lose track of the budget already spent.
        raise StateError(f"{path} is damaged ({error}); restore it from a backup: p2pfl-node restore FILE") from None


def encode_entries(entries: dict[Digest, LedgerEntry]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(entries))


def _total_epsilon(*entries: LedgerEntry, delta: float | None = None) -> float:
    stable = [entry.stable_spent for entry in entries]
    legacy = [entry.spent.since(stable_part) for entry, stable_part in zip(entries, stable, strict=True)]
    return compute_epsilon(tuple(filter(_is_nonzero, stable)), tuple(filter(_is_nonzero, legacy)), delta)


def _is_nonzero(spent: PrivacySpent) -> bool:
    return spent.rounds > 0 or spent.shares > _MIN_FRACTION


class PrivacyAccount:
    """Charges one study's releases to a ledger.

    Attributes:
        plan: the allocation of the study's budget at this site.
        rng: the source of all noise.
    """

    def __init__(
        self,
        ledger: Ledger,
        study: Study,
        train_size: int,
        validation_size: int,
        rng: SecureRandom = SecureRandom(),  # noqa: B008 - has no state
    ) -> None:
        """Open the account. A new account first pays for the noisy sizes of the training and validation sets.

        Raises PrivacyError if the data set's limit is already reached, and StateError.
        """
        self.rng = rng
        self._ledger = ledger
        self._study = study
        ledger.require_current(study)
        entry = ledger.get(study.digest)
        if entry is None:
            sigma = full_budget_sigma(study)
            # A site that only validates counts its training samples in both sizes.
            # With ``initial``, a training sample can keep an equal one in the validation set (``sample_history``).
            sensitivity = 2**0.5 if study.validation_sites or study.initial else 1.0
            noise = rng.normal(2) * (sensitivity * sigma / SIZES_FRACTION**0.5)
            noisy_sizes = [
                max(1, count + round(error)) for count, error in zip((train_size, validation_size), noise, strict=True)
            ]
            entry = LedgerEntry.new(study.name, calibrate_plan(study, sigma, *noisy_sizes))
            if violation := ledger.limit_violation(study.digest, entry):
                raise PrivacyError(violation)
            ledger.put(study.digest, entry)
        self._entry = entry
        self.plan: PrivacyPlan = entry.spent.plan

    @property
    def epsilon(self) -> float:
        """The epsilon that the study has spent here so far."""
        return _total_epsilon(self._entry)

    def check_round_budget(self) -> None:
        """Raise PrivacyError if the remaining budget does not cover another round."""
        self._entry_after_round()

    def charge_round(self, weights: Digest) -> None:
        """Charge one round for releasing these weights. Releasing the same weights again is free.

        Raises PrivacyError if the remaining budget is insufficient, and StateError.
        """
        if weights != self._entry.handed_in:
            self._save(replace(self._entry_after_round(), handed_in=weights))

    def query(self, key: str, fraction: float, compute: Callable[[], bytes]) -> bytes | None:
        """Return the cached result of a noisy query, or compute it and charge a fraction of the budget.

        Returns None if the remaining budget is insufficient. Raises StateError.
        """
        cached = self._entry.answers.get(key)
        entry = self._entry.with_charge(fraction=fraction)
        if cached is not None or entry is None:
            return cached
        result = compute()
        if self._ledger.limit_violation(self._study.digest, entry):
            return None
        self._save(replace(entry, answers={**entry.answers, key: result}))
        return result

    def _entry_after_round(self) -> LedgerEntry:
        entry = self._entry.with_charge(rounds=1)
        if entry is None:
            raise PrivacyError(
                f"the study {self._study.name} has spent its privacy budget here: all {self.plan.rounds} rounds are "
                "trained; to continue, start another study"
            )
        if violation := self._ledger.limit_violation(self._study.digest, entry):
            raise PrivacyError(violation)
        return entry

    def _save(self, entry: LedgerEntry) -> None:
        self._ledger.put(self._study.digest, entry)
        self._entry = entry
