"""The properties in which kinds of study differ. Code asks ``Study.kind`` for one of them, never for the name."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from appliance.protocol.study import InitialModel, Study

TRUSTED_SITES_HINT = (
    ": with fewer, one site could derive another's update. If the sites trust each other, set "
    "privacy.trusted_sites = true"
)


@dataclass(frozen=True, kw_only=True)
class StudyKind:
    """A kind of study.

    Attributes:
        name: the value of ``task.kind``. The default kind omits that key.
        protocol: the first protocol version that has this kind.
        has_model: whether its versions are models, with metrics, a best version, rollback and stopping criteria.
            Otherwise they are transcripts of exact totals: each sum answers a ``Question``, and the last one ends the
            study with a result.
        needs_all_sites: whether every sum needs the same sites, and all of them. Otherwise a quorum closes a round.
        runs_between_rounds: whether it goes ahead of other studies at the end of their round, and they resume after it.
        verb: what it does, in messages: "train".
        version_noun: what a round commits, in messages: "model".
        find_errors: yields the errors in a study's keys that are specific to this kind. The replicated state stores
            them, so their wording must never change.
        find_initial_error: returns the error if the initial version does not suit the study; otherwise an empty string.
    """

    name: str
    protocol: int
    has_model: bool
    needs_all_sites: bool
    runs_between_rounds: bool
    verb: str
    version_noun: str
    find_errors: Callable[["Study"], Iterator[str]]
    find_initial_error: Callable[["Study", "InitialModel"], str]
