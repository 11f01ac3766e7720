"""The revision of a study for which a script works."""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import Struct

from appliance.common.ids import Digest
from appliance.protocol.study import Study

_KEY_LENGTH = 16


class Revision(Struct, frozen=True, kw_only=True):
    """The default is a study as it was started.

    Attributes:
        key: names the revision in the files of the kept state. It is empty for the first revision.
        previous: the key of the revision that this one has replaced; None for the first revision.
        reset: the names of the objects that start over with this revision.
    """

    key: str = ""
    previous: str | None = None
    reset: tuple[str, ...] = ()

    @classmethod
    def of_study(cls, settings: Mapping[str, Any]) -> "Revision":
        if "amends" not in settings:
            return cls()

        study = msgspec.convert(settings, Study)
        assert study.amends, "the settings have that key"  # noqa: S101 - otherwise a bug
        previous = "" if study.amends.previous == study.amends.first else key_of(study.amends.previous)
        return cls(key=key_of(study.digest), previous=previous, reset=study.amends.reset)


def key_of(digest: Digest) -> str:
    """Return the ``Revision.key`` of an amendment."""
    return digest.removeprefix("sha256:")[:_KEY_LENGTH]
