"""The differential privacy guarantee of a model, over all the studies that trained it."""

import math
from typing import Literal

from msgspec import UNSET, Struct, UnsetType

from appliance.protocol.privacy_unit import UnitsBySite, describe_units

AS_REPORTED = "as reported by the study's code"
"""Qualifies an epsilon that may depend on code other than a built-in task. Nobody can verify that it added noise."""
IF_SCRIPT_COMPLIES = "if the approved script follows the rules for DP-SGD"
"""Qualifies an epsilon that a site's ledger has counted for a script. Only a review can verify those rules."""
_NOTES_BY_WEAKNESS = ("", IF_SCRIPT_COMPLIES, AS_REPORTED)


class Guarantee(Struct, frozen=True, forbid_unknown_fields=True):
    """A model's differential privacy guarantee.

    Attributes:
        kind: ``private``: ``epsilon`` and ``delta`` hold; they are None otherwise. ``none``: the model was trained
            without differential privacy. ``unknown``: the cluster can't tell.
        reason: why there is no epsilon. The text enters the replicated state. In the operator API, a ``private``
            guarantee may have ``AS_REPORTED`` or ``IF_SCRIPT_COMPLIES`` here, which is never stored.
        units: what a ``private`` guarantee protects at each site that has contributed. Releases before 0.9 stored
            none, and protected rows.
    """

    kind: Literal["private", "none", "unknown"]
    epsilon: float | None = None
    delta: float | None = None
    reason: str = ""
    units: UnitsBySite | UnsetType = UNSET

    def compose(self, later: "Guarantee") -> "Guarantee":
        """Return the guarantee after further training, by basic composition. Both may have used any unit."""
        if later.kind == "none":
            return later
        if self.epsilon is None or self.delta is None:
            return self
        if later.epsilon is None or later.delta is None:
            return later

        if self.delta + later.delta >= 1:
            return Guarantee(kind="none", reason="the deltas of its studies add up to 1 or more")
        return Guarantee(kind="private", epsilon=self.epsilon + later.epsilon, delta=self.delta + later.delta)

    def __str__(self) -> str:
        if self.epsilon is None:
            verdict = "no guarantee" if self.kind == "none" else "guarantee unknown"
            return f"{verdict}, because {self.reason}"
        text = f"epsilon {format_epsilon(self.epsilon)} at delta {self.delta:g}"
        if self.units:
            text += f" {describe_units(self.units)}"
        return with_note(text, self.reason)


UNTRAINED = Guarantee(kind="private", epsilon=0.0, delta=0.0)


def weakest_note(*notes: str) -> str:
    """Return the qualification of a sum of epsilons that have these qualifications."""
    return max(notes, key=_NOTES_BY_WEAKNESS.index)


def with_note(text: str, note: str) -> str:
    """Append an epsilon's qualification, if it has one, to a text that states the epsilon."""
    return f"{text}, {note}" if note else text


def format_epsilon(epsilon: float) -> str:
    """Format an epsilon, rounded up to two decimals."""
    rounded = math.ceil(100 * epsilon) / 100
    return f"{rounded:g}"
