"""The interface between the operator API and the node, and a holder for the node, which may not be running."""

import contextlib
from collections.abc import AsyncIterable, Iterator
from typing import Protocol

from aiohttp import web

from appliance.analysis.result_view import ResultView
from appliance.common.errors import NodeGoneError, error_headers
from appliance.common.ids import Digest, NodeName, StudyName, Version
from appliance.common.zero_copy import Buffer
from appliance.node.api.site_curves import RecordedRound
from appliance.node.status.finished_studies import FinishedStudies
from appliance.protocol.bundle import Bundle
from appliance.protocol.failure_reports import ReleasedTraceback
from appliance.protocol.operator_requests import Request
from appliance.protocol.study import Study
from appliance.sdk.views.datasets import SiteDatasets
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import EventView, ReloadedView, Status
from appliance.sdk.views.studies import StudyDetails
from appliance.sdk.views.summary import ResultSummary


class NodeBackend(Protocol):
    """The node operations that the operator API exposes. Methods that may block are coroutines."""

    def status(self) -> Status:
        """Return the node's current status."""

    def active_status(self, study: StudyName | None = None) -> Status:
        """Return the status without most finished studies. It includes ``study``, if that exists."""

    def finished_studies(self) -> FinishedStudies:
        """Return the views of the finished studies. The result is the same object until anything in it changes."""

    async def prepare_finished_studies(self) -> None:
        """Fill the cache that ``status``, ``studies`` and ``finished_studies`` would otherwise fill in one piece."""

    def lineage(
        self, newest: int = 0, study: StudyName | None = None, version: Version | None = None
    ) -> list[LineageEntry]:
        """Return a study's models, oldest first. The default is the most recently trained study.

        ``newest`` limits the result to that many recent models; 0 returns all. ``version`` limits it to that model.
        Raises OperatorError for an unknown study.
        """

    async def site_curves(self, study: StudyName | None = None) -> list[RecordedRound]:
        """Return the results by site that this node has recorded. Raises OperatorError for an unknown study."""

    def studies(self) -> list[StudyDetails]:
        """Return the details of all studies, in scheduling order, and then of this node's proposals."""

    def archived_studies(self) -> list[StudyDetails]:
        """Return the details of this site's archived studies. The methods that read a study accept their names."""

    def studies_named(self, name: str, *, archived: bool = False) -> list[StudyDetails]:
        """Return the entries of ``studies``, and on request of ``archived_studies``, that have this name."""

    async def remove_archived(self, study: str) -> None:
        """Remove an archived study from this site. Raises OperatorError."""

    async def store_initial_model(self, chunks: AsyncIterable[bytes], size: int) -> Digest:
        """Durably store the initial model of a new study on this node. ``size``: its length, or 0 if unknown."""

    def cancel_preparation(self, study: Study) -> None:
        """Make ``start_study`` fail if it waits for this study's initial model. A start that has one continues."""

    async def start_study(self, study: Study, initial: Digest | None, bundle: Digest | None = None) -> None:
        """Start a study on the cluster. ``initial`` is the digest of its initial model, if the study names a file.

        ``bundle`` is the digest of the archive with the study's code. ``store_initial_model`` stores both files.
        Raises OperatorError.
        """

    async def amend_study(self, amended: Study, bundle: Digest | None = None) -> None:
        """Propose an amendment, with the digest of its uploaded code. Raises OperatorError."""

    async def propose_study(self, study: Study, initial: Digest | None, bundle: Digest | None, user: str) -> None:
        """Like ``start_study``, but keep the study at this node until this site approves it. Raises OperatorError."""

    def remove_proposal(self, name: str) -> None:
        """Remove a proposal from this node. Raises OperatorError."""

    def bundle(self, digest: Digest) -> Bundle:
        """Return the code with this value of ``task.bundle``. Raises OperatorError."""

    async def submit_request(self, request: Request) -> None:
        """Send a request to the leader. Raises OperatorError."""

    def history(self) -> list[EventView]:
        """Return recent events, oldest first."""

    def elections(self) -> bytes:
        """Return the role changes that this node has observed, as a JSON array."""

    async def model(self, study: StudyName | None = None) -> tuple[Digest, Buffer] | None:
        """Return the digest and the content of the best evaluated model, or else of the latest stored model.

        Returns None if this node stores no model of the study.
        """

    async def find_model(self, which: str, study: StudyName | None = None) -> tuple[Digest, Buffer]:
        """Return the digest and the content of a committed model. ``which`` is the model's version or digest.

        Raises OperatorError if this node does not store the model.
        """

    def summary(self, study: StudyName) -> ResultSummary:
        """Return the summary of the result of a study's best model. Raises OperatorError for an analysis."""

    async def result(self, study: StudyName) -> ResultView:
        """Return the result of an analysis. Raises OperatorError if there is none, or this node does not store it."""

    def evidence_chunks(self, study: StudyName, *, totals: bool = False) -> Iterator[bytes]:
        """Return a study's audit evidence as JSON. Iterating reads from disk. Raises OperatorError."""

    def traceback(self, study: StudyName, site: NodeName) -> ReleasedTraceback:
        """Return the traceback that a site has released to this one. Raises OperatorError."""

    async def release_traceback(self, study: StudyName, started_at: float, traceback: ReleasedTraceback) -> None:
        """Send this site's traceback to its recipients. Raises OperatorError."""

    def end_wait(self, study: StudyName) -> None:
        """Ask the leader to postpone the deadline of a study's open round no further. Raises OperatorError."""

    def resign(self) -> str | None:
        """Ask the leader to resign. Return an error message if the request cannot be made, otherwise None."""

    def reload(self) -> ReloadedView:
        """Reload the configuration file. Raises OperatorError, in which case nothing has changed."""

    def revoke(self, content: bytes) -> None:
        """Install the CA's latest CRL. Raises OperatorError."""

    async def datasets(self) -> list[SiteDatasets]:
        """Ask all members for the descriptions that they publish. Raises OperatorError."""

    def members(self) -> MembersView:
        """Return the latest membership that this node knows to be committed."""

    def cluster_file(self) -> bytes:
        """Return the cluster file with all changes of the voters, as JSON. Raises OperatorError."""


class BackendSlot:
    """Holds the node that serves the API, or the reason why none is running (e.g. a full disk)."""

    def __init__(self) -> None:
        self._reason = NodeGoneError("the node is starting")
        self._node: NodeBackend | None = None

    @property
    def node(self) -> NodeBackend:
        """The running node. Raises HTTPServiceUnavailable with the reason if there is none."""
        if self._node is None:
            raise web.HTTPServiceUnavailable(text=f"{self._reason}\n", headers=error_headers(self._reason))
        return self._node

    @contextlib.contextmanager
    def attach(self, node: NodeBackend) -> Iterator[None]:
        """Route requests to this node for the duration of the context."""
        self._node = node
        try:
            yield
        finally:
            self._node = None
            self._reason = NodeGoneError("the node is stopping")

    def set_unavailable_reason(self, reason: str, kind: str = "") -> None:
        """Set the error that all requests receive while no node is running."""
        self._reason = NodeGoneError(reason, kind=kind)
