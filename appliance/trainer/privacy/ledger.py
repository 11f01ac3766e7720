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
from appliance.common.study import Study
from appliance.storage.files import open_folder, read_if_there, write_atomically
from appliance.trainer.privacy.accounting import SIZES, PrivacyPlan, PrivacySpent, epsilon_of, plan_of, whole_noise
from appliance.trainer.privacy.secure_random import SecureRandom

_NOTHING = 1e-12
"""Smaller budget fractions are rounding errors."""
_DEALT_ONCE = "spent since each row is dealt out for itself"
"""A key in ``answers``, not a field: version 0.1 rejects unknown fields but preserves all keys. Never change it."""


class LedgerEntry(Struct, frozen=True, forbid_unknown_fields=True):
    """One study's entry in the ledger.

    Attributes:
        handed_in: the digest of the most recently released weights.
        answers: the cached results of all other queries, by query key.
    """

    study: StudyName
    spent: PrivacySpent
    handed_in: Digest | None = None
    answers: dict[str, bytes] = {}

    def __post_init__(self) -> None:
        """Reject an entry whose ``stable_spent`` can't be decoded."""
        _ = self.exact

    @classmethod
    def new(cls, study: StudyName, plan: PrivacyPlan) -> Self:
        """Return the entry for a new study."""
        spent = PrivacySpent(plan)
        return cls(study, spent, answers={_DEALT_ONCE: _encoded(spent)})

    @property
    def exact(self) -> PrivacySpent:
        """The part of ``spent`` that was charged under a stable train/validation split.

        The remainder is from version 0.1, which redrew a table's validation set whenever a row was added or removed.
        """
        known = self.answers.get(_DEALT_ONCE)
        rounds, shares = (0, 0.0) if known is None else msgspec.json.decode(known, type=tuple[int, float])
        return PrivacySpent(self.spent.plan, rounds, shares)

    def with_more(self, rounds: int = 0, share: float = 0.0) -> Self | None:
        """Return the entry after an additional charge, or None if that exceeds the study's budget."""
        spent, exact = self.spent.with_more(rounds, share), self.exact
        if spent is None:
            return None
        exact = replace(exact, rounds=exact.rounds + rounds, shares=exact.shares + share)
        return replace(self, spent=spent, answers={**self.answers, _DEALT_ONCE: _encoded(exact)})


def _encoded(exact: PrivacySpent) -> bytes:
    return msgspec.json.encode((exact.rounds, exact.shares))


class Ledger:
    """The ledger of one dataset, stored as ``NAME.json``. Only one process at a time may use it."""

    def __init__(self, folder: Path, data: DataName, limit: float | None) -> None:
        """``limit`` is the maximum total epsilon over all studies, or None for no limit. Raises StateError."""
        open_folder(folder)
        self._path = folder / f"{data}.json"
        self._data = data
        self._limit = limit
        self._entries = self._read()

    def get(self, study: Digest) -> LedgerEntry | None:
        """Return a study's entry."""
        return self._entries.get(study)

    def put(self, study: Digest, entry: LedgerEntry) -> None:
        """Write an entry durably. Call this before releasing the result that it pays for. Raises StateError."""
        entries = {**self._entries, study: entry}
        write_atomically(self._path, msgspec.json.format(msgspec.json.encode(entries)))
        self._entries = entries

    def refusal(self, study: Digest, entry: LedgerEntry) -> str:
        """Return an error message if this entry would exceed the dataset's epsilon limit, otherwise an empty string."""
        if self._limit is None:
            return ""
        others = (each for digest, each in self._entries.items() if digest != study)
        epsilon = _epsilon_of(*others, entry)
        if epsilon <= self._limit:
            return ""
        return (
            f"the privacy budget of the data {self._data} is spent: continuing the study {entry.study} would "
            f"bring it to epsilon {epsilon:.3g}, but node.toml allows {self._limit:g} ([data.{self._data}] epsilon)"
        )

    def _read(self) -> dict[Digest, LedgerEntry]:
        content = read_if_there(self._path)
        try:
            return {} if content is None else msgspec.json.decode(content, type=dict[Digest, LedgerEntry])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            # Starting a new ledger would lose track of the budget already spent.
            raise StateError(f"{self._path} is damaged ({error}); restore it from a backup") from None


def _epsilon_of(*entries: LedgerEntry) -> float:
    exact = [entry.exact for entry in entries]
    earlier = [entry.spent.since(part) for entry, part in zip(entries, exact, strict=True)]
    return epsilon_of(tuple(filter(_is_some, exact)), tuple(filter(_is_some, earlier)))


def _is_some(spent: PrivacySpent) -> bool:
    return spent.rounds > 0 or spent.shares > _NOTHING


class Account:
    """Charges one study's releases to a ledger.

    Attributes:
        plan: the allocation of the study's budget at this site.
        rng: the source of all noise.
    """

    def __init__(
        self,
        ledger: Ledger,
        study: Study,
        rows: int,
        cases: int,
        chance: SecureRandom = SecureRandom(),  # noqa: B008 - has no state
    ) -> None:
        """Open the account. A new account first pays for the noisy sizes of the training and validation sets.

        Raises PrivacyError if the data set's limit is already reached, and StateError.
        """
        self.chance = chance
        self._ledger = ledger
        self._study = study
        entry = ledger.get(study.digest)
        if entry is None:
            whole = whole_noise(study)
            noise = chance.normal(2) * (whole / SIZES**0.5)
            told = [max(1, count + round(more)) for count, more in zip((rows, cases), noise, strict=True)]
            entry = LedgerEntry.new(study.name, plan_of(study, whole, *told))
            if refusal := ledger.refusal(study.digest, entry):
                raise PrivacyError(refusal)
            ledger.put(study.digest, entry)
        self._entry = entry
        self.plan: PrivacyPlan = entry.spent.plan

    @property
    def epsilon(self) -> float:
        """The epsilon that the study has spent here so far."""
        return _epsilon_of(self._entry)

    def require_round(self) -> None:
        """Raise PrivacyError if the remaining budget does not cover another round."""
        self._after_round()

    def pay_round(self, weights: Digest) -> None:
        """Charge one round for releasing these weights. Releasing the same weights again is free.

        Raises PrivacyError if the remaining budget is insufficient, and StateError.
        """
        if weights != self._entry.handed_in:
            self._put(replace(self._after_round(), handed_in=weights))

    def answer(self, question: str, share: float, make: Callable[[], bytes]) -> bytes | None:
        """Return the cached result of a noisy query, or compute it and charge a fraction of the budget.

        Returns None if the remaining budget is insufficient. Raises StateError.
        """
        known = self._entry.answers.get(question)
        entry = self._entry.with_more(share=share)
        if known is not None or entry is None:
            return known
        answer = make()
        if self._ledger.refusal(self._study.digest, entry):
            return None
        self._put(replace(entry, answers={**entry.answers, question: answer}))
        return answer

    def _after_round(self) -> LedgerEntry:
        entry = self._entry.with_more(rounds=1)
        if entry is None:
            raise PrivacyError(
                f"the study {self._study.name} has spent its privacy budget here: all {self.plan.rounds} rounds are "
                "trained; to continue, start another study"
            )
        if refusal := self._ledger.refusal(self._study.digest, entry):
            raise PrivacyError(refusal)
        return entry

    def _put(self, entry: LedgerEntry) -> None:
        self._ledger.put(self._study.digest, entry)
        self._entry = entry
