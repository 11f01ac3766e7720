"""A training program's warnings for the person who runs its study. They never leave the site."""

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, Struct

from appliance.common.text_sanitizing import escape_unprintable

MAX_NOTICES = 20
MAX_NOTICE_LENGTH = 1000

NoticeKey = Annotated[str, Meta(pattern=r"^[a-z0-9-]{1,40}\Z")]


class NoticesReport(Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``PUT /v1/work/NUMBER/notices``."""

    notices: Annotated[dict[NoticeKey, str], Meta(max_length=MAX_NOTICES)]

    def sanitized(self) -> dict[str, str]:
        """Return each notice as one printable line of limited length, without a full stop."""
        notices = {}
        for key, text in self.notices.items():
            line = " ".join(text[:MAX_NOTICE_LENGTH].split())
            printable = escape_unprintable(line.removesuffix("."))
            if printable:
                notices[key] = printable[:MAX_NOTICE_LENGTH]
        return notices


def merge_notices(known: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return both, up to ``MAX_NOTICES`` keys. A new notice replaces the known one with its key."""
    merged = {**known, **new}
    return dict(list(merged.items())[-MAX_NOTICES:])
