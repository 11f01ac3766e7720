"""The event ``finished`` of the console's stream, which sends a finished study only when its view has changed."""

import secrets

import msgspec

from appliance.common.ids import StudyName
from appliance.node.status.finished_studies import FinishedStudies

_MAX_REVISION_DIGITS = 18


class FinishedFeed:
    """Numbers the changes of the finished studies.

    A revision has a random prefix, so that no other node or process takes it for one of its own.
    """

    def __init__(self) -> None:
        self._prefix = secrets.token_hex(8) + "-"
        self._change_count = 0
        self._studies = FinishedStudies(names=(), views={})
        self._changed_at: dict[StudyName, int] = {}

    @property
    def revision(self) -> str:
        """An identifier of the current state."""
        return f"{self._prefix}{self._change_count}"

    def update(self, studies: FinishedStudies) -> None:
        """Record any changes."""
        previous = self._studies
        if studies is previous:
            return

        self._change_count += 1
        changed_at = {}
        for name, view in studies.views.items():
            is_unchanged = view == previous.views.get(name)
            changed_at[name] = self._changed_at[name] if is_unchanged else self._change_count
        self._changed_at = changed_at
        self._studies = studies

    def encode_changes(self, revision: str) -> bytes:
        """Return the changes after a revision as JSON. After an unknown revision, all studies have changed."""
        since = self._parse(revision)
        changed = [view for name, view in self._studies.views.items() if self._changed_at[name] > since]
        return msgspec.json.encode({"revision": self.revision, "names": self._studies.names, "changed": changed})

    def _parse(self, revision: str) -> int:
        """Return the number of changes up to a revision; 0 if it is not a revision of this feed."""
        number = revision.removeprefix(self._prefix)
        is_own = revision.startswith(self._prefix) and number.isdecimal() and len(number) <= _MAX_REVISION_DIGITS
        return int(number) if is_own else 0
