"""The ways to read a study's table."""

from enum import Enum, auto

from appliance.protocol.study import Study


class ReadMode(Enum):
    """Whether a table's format is inferred from its rows, and what an invalid row causes."""

    INFERRED = auto()
    """All rows together show the format. An invalid row is an error."""
    PRIVATE = auto()
    """Each row is read on its own. A few invalid rows cause only warnings, since other sites would notice an error."""
    PRIVATE_STRICT = auto()
    """Like ``PRIVATE``, but an invalid row is an error: for commands whose outcome stays at the site."""


def read_mode(study: Study, *, strict: bool = False) -> ReadMode:
    """Return the mode for a study."""
    if study.privacy.epsilon is None:
        return ReadMode.INFERRED
    return ReadMode.PRIVATE_STRICT if strict else ReadMode.PRIVATE
