"""What all studies together have learned about the rows of a data set: a file that only the trainer writes.

Each answer is written here before it leaves the trainer. So after a crash at any moment, the ledger has at least
everything that was told. A repeated question gets the same answer, which costs nothing.

Studies without a budget are not in the ledger: nobody can say how much they tell.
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
"""A smaller share of a budget is a rounding error."""
_DEALT_ONCE = "spent since each row is dealt out for itself"
"""A key in ``answers``, not a field: version 0.1 refuses a file with unknown fields, but keeps all answers."""


class LedgerEntry(Struct, frozen=True, forbid_unknown_fields=True):
    """One study's part of the ledger.

    Attributes:
        handed_in: the digest of the weights that were trained last.
        answers: all other answers, by question.
    """

    study: StudyName
    spent: PrivacySpent
    handed_in: Digest | None = None
    answers: dict[str, bytes] = {}

    def __post_init__(self) -> None:
        """Refuse an entry whose answer for ``exact`` can't be read."""
        _ = self.exact

    @classmethod
    def new(cls, study: StudyName, plan: PrivacyPlan) -> Self:
        """Return the entry of a study that begins."""
        spent = PrivacySpent(plan)
        return cls(study, spent, answers={_DEALT_ONCE: _encoded(spent)})

    @property
    def exact(self) -> PrivacySpent:
        """The part of ``spent`` that counts exactly.

        The rest is from version 0.1, which chose a table's held-out rows anew whenever a row came or went.
        """
        known = self.answers.get(_DEALT_ONCE)
        rounds, shares = (0, 0.0) if known is None else msgspec.json.decode(known, type=tuple[int, float])
        return PrivacySpent(self.spent.plan, rounds, shares)

    def with_more(self, rounds: int = 0, share: float = 0.0) -> Self | None:
        """Return the entry after these further costs; None if they exceed the study's own budget."""
        spent, exact = self.spent.with_more(rounds, share), self.exact
        if spent is None:
            return None
        exact = replace(exact, rounds=exact.rounds + rounds, shares=exact.shares + share)
        return replace(self, spent=spent, answers={**self.answers, _DEALT_ONCE: _encoded(exact)})


def _encoded(exact: PrivacySpent) -> bytes:
    return msgspec.json.encode((exact.rounds, exact.shares))


class Ledger:
    """The ledger of one data set: ``NAME.json`` in a folder. One process at a time may use it."""

    def __init__(self, folder: Path, data: DataName, limit: float | None) -> None:
        """``limit``: the most epsilon that all studies together may spend; None: no limit. Raises StateError."""
        open_folder(folder)
        self._path = folder / f"{data}.json"
        self._data = data
        self._limit = limit
        self._entries = self._read()

    def get(self, study: Digest) -> LedgerEntry | None:
        """Return a study's entry."""
        return self._entries.get(study)

    def put(self, study: Digest, entry: LedgerEntry) -> None:
        """Write an entry durably, before the answer in it is told. Raises StateError."""
        entries = {**self._entries, study: entry}
        write_atomically(self._path, msgspec.json.format(msgspec.json.encode(entries)))
        self._entries = entries

    def refusal(self, study: Digest, entry: LedgerEntry) -> str:
        """Return why the data set's limit forbids this entry; empty if it is allowed."""
        if self._limit is None:
            return ""
        others = (each for digest, each in self._entries.items() if digest != study)
        epsilon = _epsilon_of(*others, entry)
        if epsilon <= self._limit:
            return ""
        return (
            f"the privacy budget of the data {self._data} is spent: to go on, the study {entry.study} would "
            f"bring it to epsilon {epsilon:.3g}, and node.toml allows {self._limit:g} ([data.{self._data}] epsilon)"
        )

    def _read(self) -> dict[Digest, LedgerEntry]:
        content = read_if_there(self._path)
        try:
            return {} if content is None else msgspec.json.decode(content, type=dict[Digest, LedgerEntry])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            # A new ledger would forget what was told.
            raise StateError(f"{self._path} is damaged ({error}); put it back from a backup") from None


def _epsilon_of(*entries: LedgerEntry) -> float:
    exact = [entry.exact for entry in entries]
    earlier = [entry.spent.since(part) for entry, part in zip(entries, exact, strict=True)]
    return epsilon_of(tuple(filter(_is_some, exact)), tuple(filter(_is_some, earlier)))


def _is_some(spent: PrivacySpent) -> bool:
    return spent.rounds > 0 or spent.shares > _NOTHING


class Account:
    """A study's access to a ledger.

    Attributes:
        plan: how the study spends its budget here.
        chance: the source of all noise.
    """

    def __init__(
        self,
        ledger: Ledger,
        study: Study,
        rows: int,
        cases: int,
        chance: SecureRandom = SecureRandom(),  # noqa: B008 - has no state
    ) -> None:
        """Open the account. A new one begins by telling, with noise, how many rows are trained on and held out.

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
        """Raise PrivacyError if there is not enough left for another round."""
        self._after_round()

    def pay_round(self, weights: Digest) -> None:
        """Record that these trained weights are handed in. To hand in the same weights again costs nothing.

        Raises PrivacyError if there is not enough left, and StateError.
        """
        if weights != self._entry.handed_in:
            self._put(replace(self._after_round(), handed_in=weights))

    def answer(self, question: str, share: float, make: Callable[[], bytes]) -> bytes | None:
        """Return a noisy answer about the rows: the one given before, or a new one for a share of the budget.

        None if there is not enough left. Raises StateError.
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
                "trained; to learn more, start another study"
            )
        if refusal := self._ledger.refusal(self._study.digest, entry):
            raise PrivacyError(refusal)
        return entry

    def _put(self, entry: LedgerEntry) -> None:
        self._ledger.put(self._study.digest, entry)
        self._entry = entry
