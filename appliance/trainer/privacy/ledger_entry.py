"""A study's entry in a privacy ledger, and the ledger's file format."""

from pathlib import Path
from typing import Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.errors import StateError
from appliance.common.ids import Digest, StudyName
from appliance.system.files import read_if_exists
from appliance.trainer.privacy.accounting import PrivacyPlan, PrivacySpent

NO_ROUND = -1
"""The ``last_round`` of an account that is open, but has released nothing."""
_LAST_ROUND_KEY = "last round"
_STABLE_SPENT_KEY = "spent since each row is dealt out for itself"
"""The key under which ``LedgerEntry.answers`` stores ``stable_spent``. It is on disk, so never change it."""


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
        """Reject an entry whose ``stable_spent`` or ``last_round`` can't be decoded, by reading both."""
        _ = self.stable_spent
        _ = self.last_round

    @classmethod
    def new(cls, study: StudyName, plan: PrivacyPlan) -> Self:
        """Return the entry for a new study."""
        spent = PrivacySpent(plan=plan, shares=plan.opening_fraction)
        return cls(study=study, spent=spent, answers={_STABLE_SPENT_KEY: _encode_spent(spent)})

    @property
    def stable_spent(self) -> PrivacySpent:
        """The part of ``spent`` that was charged under a stable train/validation split.

        The remainder is from version 0.1, which redrew a table's validation set whenever a row was added or removed.
        """
        encoded = self.answers.get(_STABLE_SPENT_KEY)
        if encoded is None:
            return PrivacySpent(plan=self.spent.plan, rounds=0, shares=0.0)
        rounds, shares = msgspec.json.decode(encoded, type=tuple[int, float])
        return PrivacySpent(plan=self.spent.plan, rounds=rounds, shares=shares)

    @property
    def last_round(self) -> int | None:
        """The latest round, counted across all studies, that the account has served.

        None if release 0.4 or earlier, which does not record it, has made the latest charge.
        """
        encoded = self.answers.get(_LAST_ROUND_KEY)
        if encoded is None:
            return None

        number, rounds, shares = msgspec.json.decode(encoded, type=tuple[int, int, float])
        is_up_to_date = rounds == self.spent.rounds and shares == self.spent.shares
        return number if is_up_to_date else None

    @property
    def is_unused(self) -> bool:
        return self.last_round == NO_ROUND

    def with_last_round(self, number: int) -> Self:
        encoded = msgspec.json.encode((number, self.spent.rounds, self.spent.shares))
        return replace(self, answers={**self.answers, _LAST_ROUND_KEY: encoded})

    def with_charge(self, rounds: int = 0, fraction: float = 0.0) -> Self | None:
        """Return the entry after an additional charge, or None if that exceeds the study's budget."""
        spent = self.spent.with_charge(rounds, fraction)
        if spent is None:
            return None

        stable = self.stable_spent
        stable = replace(stable, rounds=stable.rounds + rounds, shares=stable.shares + fraction)
        answers = {**self.answers, _STABLE_SPENT_KEY: _encode_spent(stable)}
        return replace(self, spent=spent, answers=answers)

    def covers(self, other: "LedgerEntry") -> bool:
        """Return whether this entry is the same account as another, at the same or a later time."""
        if self.spent.plan != other.spent.plan:
            return False
        return self.spent.rounds >= other.spent.rounds and self.spent.shares >= other.spent.shares

    def exhausted(self) -> Self:
        """Return the entry after the study has spent its entire budget."""
        remaining = self.spent.exhausted().since(self.spent)
        charged = self.with_charge(rounds=remaining.rounds, fraction=max(remaining.shares, 0.0))
        return self if charged is None else charged


def _encode_spent(stable: PrivacySpent) -> bytes:
    return msgspec.json.encode((stable.rounds, stable.shares))


def read_entries(path: Path) -> dict[Digest, LedgerEntry]:
    """Return the entries of a ledger file, which may be missing. Raises StateError."""
    content = read_if_exists(path)
    if content is None:
        return {}

    try:
        return msgspec.json.decode(content, type=dict[Digest, LedgerEntry])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        # Starting a new ledger would lose track of the budget already spent.
        raise StateError(
            f"{path} is damaged ({error})", remedy="restore it from a backup: p2pfl-node restore FILE"
        ) from None


def encode_entries(entries: dict[Digest, LedgerEntry]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(entries))
