"""Distinguishes this site's approvals from the approvals of a former member with the same name.

The log records approvals by name, and keeps them when a member leaves. All nodes must derive the same state from it,
so the new member's own node ignores them, and reports that it has not approved. It signs no refusal instead: that would
allow a second sum without the former member, and so reveal its last update.
"""

from collections.abc import Callable

import msgspec

from appliance.common.ids import Digest
from appliance.config.config import Config
from appliance.consent.approvals import is_automatic
from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import StudyState
from appliance.protocol.operator_requests import AmendStudy, Request, SetApproval, StartStudy
from appliance.protocol.study import Study
from appliance.system.checksummed import read_or_default, write_checksummed

_MAGIC = b"p2pfl-node own approvals 1\n"
_decoder = msgspec.msgpack.Decoder(list[Digest])


class InheritedApprovals:
    """Finds the approvals under this node's name that this site has not given. Raises StateError."""

    def __init__(self, core: NodeCore, config: Config, has_approval_file: Callable[[Study], bool]) -> None:
        self._core = core
        self._settings = config.studies
        self._has_approval_file = has_approval_file
        self._path = config.state / "own-approvals"
        self._own: list[Digest] = read_or_default(default=[], path=self._path, magic=_MAGIC, decode=_decoder.decode)

    def includes(self, state: StudyState) -> bool:
        """Return whether this site must approve a study, although the log has an approval under its name."""
        if state.state == "finished" or not state.approvals.get(self._core.node):
            return False
        if state.digest in self._own or is_automatic(state.study.as_approved, self._settings):
            return False
        return self._is_name_reused() and not self._has_approval_file(state.study.as_approved)

    def on_request(self, request: Request) -> None:
        """Record an approval that this site submits, because an approval through the operator API leaves no file."""
        if isinstance(request, StartStudy | AmendStudy):
            digest = request.study.digest
        elif isinstance(request, SetApproval) and request.approves:
            digest = request.digest
        else:
            return

        if digest not in self._own and self._is_name_reused():
            content = msgspec.msgpack.encode([*self._own, digest])
            write_checksummed(self._path, _MAGIC, content)
            self._own.append(digest)

    def _is_name_reused(self) -> bool:
        """Return whether a member with this name may have left. A recovery removes all members but one."""
        for event in self._core.studies.member_requests.events:
            if event.kind == "removed" and event.node == self._core.node:
                return True
            if event.kind == "recovered" and event.node != self._core.node:
                return True
        return False
