"""Client for the operator API of a local node, over the Unix socket in its state directory."""

import contextlib
import hashlib
import http.client
import io
import select
import time
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from appliance.common.errors import ERROR_HEADER, ErrorFields, NodeGoneError, OperatorError, parse_error_header
from appliance.common.ids import Digest, NodeName, StudyName, Version
from appliance.common.zero_copy import Buffer, read_chunks
from appliance.protocol.bundle import Bundle
from appliance.protocol.failure_reports import ReleasedTraceback
from appliance.protocol.operator_requests import Request
from appliance.protocol.settings import MIN_PREPARATION_LIMIT_S
from appliance.protocol.study import Study
from appliance.sdk.model_versions import default_study, resolve_alias
from appliance.sdk.views.datasets import SiteDatasets
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import ReloadedView, Status
from appliance.sdk.views.studies import Review, StudyDetails
from appliance.sdk.views.summary import ResultSummary
from appliance.system.socket_auth import SOCKET_NAME, permission_hint
from appliance.system.unix_sockets import UnixConnection

if TYPE_CHECKING:
    from appliance.analysis.result_view import ResultView

TIMEOUT_S = 5.0
LONG_TIMEOUT_S = 600.0
_MAX_TIMEOUT_S = 2e6  # ``poll`` takes its milliseconds as a 32-bit integer
"""Timeout for requests that wait for the cluster or for this site's trainer."""
_CHUNK_BYTES = 2**20

# Created at import time, because msgspec crashes if two threads use a type for the first time concurrently.
_status_decoder = msgspec.json.Decoder(Status)
_reloaded_decoder = msgspec.json.Decoder(ReloadedView)
_members_decoder = msgspec.json.Decoder(MembersView)
_datasets_decoder = msgspec.json.Decoder(list[SiteDatasets])
_lineage_decoder = msgspec.json.Decoder(list[LineageEntry])
_reviews_decoder = msgspec.json.Decoder(dict[StudyName, Review])
_studies_decoder = msgspec.json.Decoder(list[StudyDetails])
_traceback_decoder = msgspec.json.Decoder(ReleasedTraceback)
_summary_decoder = msgspec.json.Decoder(ResultSummary)


@dataclass(frozen=True, slots=True)
class NodeApi:
    """Client for the node with this state directory. Every method raises NodeGoneError if the node does not respond."""

    state: Path

    def status(self, study: StudyName | None = None) -> Status:
        """Fetch and decode ``/v1/status``. With ``study``, the node may omit the other finished studies."""
        content = self.get("/v1/status" + _study_query(study))
        try:
            return _status_decoder.decode(content)
        except msgspec.MsgspecError:
            raise OperatorError(
                f"the node at {self.state} runs a different version than this command: restart the node"
            ) from None

    def active_status(self) -> Status:
        """Fetch the status without most finished studies, for a caller that needs only its other fields."""
        return self.status(study="")

    def get(self, path: str, timeout_s: float = TIMEOUT_S) -> bytes:
        """Send a GET request and return the response body."""
        with self._open("GET", path, timeout_s=timeout_s) as response:
            _require_ok(response)
            return response.read()

    def resign(self) -> None:
        """Ask the leader to resign."""
        self._post("/v1/resign")

    def end_wait(self, study: StudyName) -> None:
        """Ask the leader to postpone the deadline of a study's open round no further."""
        name = urllib.parse.quote(study, safe="")
        self._post(f"/v1/studies/{name}/end-wait")

    def traceback(self, study: StudyName, site: NodeName) -> ReleasedTraceback:
        """Return the traceback that a site has released to this one. Raises OperatorError if there is none."""
        name = urllib.parse.quote(study, safe="")
        query = urllib.parse.urlencode({"site": site})
        with self._open("GET", f"/v1/studies/{name}/traceback?{query}", timeout_s=TIMEOUT_S) as response:
            if response.status != http.client.OK:
                raise OperatorError.from_fields(_error_fields(response))
            return _traceback_decoder.decode(response.read())

    def release_traceback(self, details: StudyDetails, traceback: ReleasedTraceback) -> None:
        """Have the node send this site's traceback to its recipients."""
        path = f"/v1/studies/{details.study.name}/traceback?started_at={details.at!r}"
        self._post(path, msgspec.json.encode(traceback), LONG_TIMEOUT_S)

    def reload(self) -> ReloadedView:
        """Make the node reload its configuration file. Raises OperatorError if the file is invalid."""
        return _reloaded_decoder.decode(self._post("/v1/reload"))

    def datasets(self) -> list[SiteDatasets]:
        """Return what each member publishes about its datasets, sorted by site. The node asks its peers."""
        return _datasets_decoder.decode(self.get("/v1/datasets", LONG_TIMEOUT_S))

    def members(self) -> MembersView:
        """Fetch and decode ``/v1/members``."""
        return _members_decoder.decode(self.get("/v1/members"))

    def cluster_file(self) -> bytes:
        """Return the cluster file, with all changes of the voters."""
        return self.get("/v1/cluster")

    def lineage(self, study: StudyName | None = None) -> list[LineageEntry]:
        """Return a study's models, oldest first. The default is the most recently trained study."""
        content = self.get("/v1/lineage" + _study_query(study))
        return _lineage_decoder.decode(content)

    def studies(
        self, *, archived: bool = False, proposed: bool = False, name: StudyName | None = None
    ) -> list[StudyDetails]:
        """Return the cluster's studies, and on request this site's archived studies and its proposals.

        With ``name``, return only the studies with that name.
        """
        query = {}
        if archived:
            query["archived"] = "true"
        if name is not None:
            query["study"] = name

        path = "/v1/studies"
        if query:
            path += "?" + urllib.parse.urlencode(query)
        studies = _studies_decoder.decode(self.get(path))
        return [details for details in studies if proposed or not details.view.proposal]

    def study(self, name: StudyName, *, archived: bool = False) -> StudyDetails:
        """Return a study or a proposal by name. Raises OperatorError if the node does not know it."""
        for details in self.studies(archived=archived, proposed=True, name=name):
            if details.view.name == name:
                return details
        raise OperatorError(f"there is no study {name}", remedy="see p2pfl-node study list")

    def lineage_entry(self, version: Version | str, study: StudyName | None = None) -> LineageEntry:
        """Return the lineage entry of a version, ``best`` or ``latest``. Raises OperatorError if there is none."""
        if isinstance(version, str):
            if study is None:
                study = default_study(self.lineage())
            view = self.study(study, archived=True).view
            version = resolve_alias(version, view)

        query = {"version": version} if study is None else {"version": version, "study": study}
        content = self.get("/v1/lineage?" + urllib.parse.urlencode(query))
        for entry in _lineage_decoder.decode(content):
            if entry.version == version:
                return entry
        raise OperatorError(f"version {version} is not in the lineage", remedy="see p2pfl-node model list")

    def model(self, entry: LineageEntry) -> bytes:
        """Return the safetensors bytes of a committed model. Raises OperatorError if they don't match its digest."""
        content = io.BytesIO()  # ``getvalue`` does not copy
        content.writelines(self.model_chunks(entry))
        return content.getvalue()

    def model_chunks(self, entry: LineageEntry) -> Iterator[bytes]:
        """Yield a committed model in chunks. After the last one, raises OperatorError unless they match its digest."""
        path = f"/v1/models/{entry.version}{_study_query(entry.study)}"
        hasher = hashlib.sha256()
        with self._open("GET", path, timeout_s=LONG_TIMEOUT_S) as response:
            _require_ok(response)
            while chunk := response.read(_CHUNK_BYTES):
                hasher.update(chunk)
                yield chunk
            if response.length:
                raise ConnectionError("it has sent only a part of the model")

        if f"sha256:{hasher.hexdigest()}" != entry.digest:
            raise OperatorError(
                f"the model from the node does not match version {entry.version}", remedy="see the node's log"
            )

    def summary(self, study: StudyName) -> ResultSummary:
        """Return the summary of the result of a study's best model. Raises OperatorError for an analysis."""
        name = urllib.parse.quote(study, safe="")
        with self._open("GET", f"/v1/studies/{name}/summary", timeout_s=TIMEOUT_S) as response:
            if response.status == http.client.NOT_FOUND:
                self.study(study, archived=True)  # rejects an unknown study
            _require_ok(response)
            return _summary_decoder.decode(response.read())

    def result(self, study: StudyName) -> "ResultView":
        """Return the result of an analysis. Raises OperatorError if there is none."""
        from appliance.analysis.result_view import decode_result  # noqa: PLC0415 - most commands need no NumPy

        view = self.study(study, archived=True).view
        name = urllib.parse.quote(view.name, safe="")
        content = self.get(f"/v1/studies/{name}/result", LONG_TIMEOUT_S)
        return decode_result(content)

    def evidence_chunks(self, study: StudyName, *, totals: bool = False) -> Iterator[bytes]:
        """Yield a study's audit evidence, which may be too large for memory. Raises OperatorError if it is cut off."""
        path = "/v1/evidence" + _study_query(study)
        if totals:
            path += "&totals=true"

        with self._open("GET", path, timeout_s=LONG_TIMEOUT_S) as response:
            _require_ok(response)
            try:
                while chunk := response.read(_CHUNK_BYTES):
                    yield chunk
            except http.client.IncompleteRead:
                raise OperatorError("the node did not send all of the evidence", remedy="see its log") from None

    def bundle(self, digest: Digest) -> Bundle:
        """Return the code with this value of ``task.bundle``, verified. Raises OperatorError."""
        return Bundle.decode(self.get(f"/v1/bundles/{digest}"), digest)

    def start_study(self, study: Study, initial: Buffer | None, bundle: Bundle | None = None) -> None:
        """Start a study on the cluster. ``initial`` is its initial model, if the study names a file."""
        self._post_study("/v1/studies", study, initial, bundle)

    def propose_study(self, study: Study, initial: Buffer | None, bundle: Bundle | None = None) -> None:
        """Like ``start_study``, but the study waits at this node until this site approves it."""
        self._post_study("/v1/proposals", study, initial, bundle)

    def amend_study(self, amended: Study, bundle: Bundle | None = None) -> None:
        """Propose an amendment to its study's sites. ``bundle`` is its code, unless the node has that."""
        self._post_study("/v1/amendments", amended, None, bundle)

    def _post_study(self, path: str, study: Study, initial: Buffer | None, bundle: Bundle | None) -> None:
        from appliance.study_setup.default_options import with_unset_options  # noqa: PLC0415 - slow to import

        code = None if bundle is None else bundle.encode()
        digests = {}
        if initial is not None:
            digests["initial"] = self._upload(initial)
        if code is not None:
            digests["bundle"] = self._upload(code)

        query = urllib.parse.urlencode(digests)
        timeout_s = LONG_TIMEOUT_S + (study.rounds.preparation_limit_s - MIN_PREPARATION_LIMIT_S)
        body = msgspec.json.encode(with_unset_options(study))
        self._post(f"{path}?{query}", body, min(timeout_s, _MAX_TIMEOUT_S), needs_trainer=True)

    def submit_request(self, request: Request) -> None:
        """Send a request to the leader through this node, and wait for it to complete."""
        self._post("/v1/requests", msgspec.json.encode(request), LONG_TIMEOUT_S)

    def reviews(self) -> dict[StudyName, Review]:
        """Return what this site last viewed under each name."""
        with self._open("GET", "/v1/reviews", timeout_s=TIMEOUT_S) as response:
            _require_ok(response)
            return _reviews_decoder.decode(response.read())

    def record_review(self, details: StudyDetails) -> None:
        """Record that this site has viewed a study with exactly these settings and this initial model."""
        fields = {"study": details.study.name, "digest": details.study.digest}
        if details.reviewed_model is not None:
            fields["initial_model"] = details.reviewed_model
        if details.exposure is not None:
            fields["has_exposure"] = "1"

        query = urllib.parse.urlencode(fields)
        with self._open("POST", f"/v1/reviews?{query}", timeout_s=TIMEOUT_S) as response:
            if response.status != http.client.NO_CONTENT:
                raise OperatorError.from_fields(_error_fields(response))

    def remove_archived(self, study: str) -> None:
        """Remove an archived study from this site."""
        self._delete("/v1/archive", study)

    def remove_proposal(self, study: str) -> None:
        self._delete("/v1/proposals", study)

    def _delete(self, collection: str, study: str) -> None:
        name = urllib.parse.quote(study, safe="")
        with self._open("DELETE", f"{collection}/{name}", timeout_s=LONG_TIMEOUT_S) as response:
            if response.status != http.client.NO_CONTENT:
                raise OperatorError.from_fields(_error_fields(response))

    def revoke(self, content: bytes) -> None:
        """Upload a CRL to the node."""
        self._post("/v1/revocations", content)

    def _upload(self, content: Buffer) -> str:
        """Store an initial model or a bundle at the node, and return its digest."""
        return self._post("/v1/models", content, LONG_TIMEOUT_S).decode()

    def _post(
        self, path: str, content: Buffer | None = None, timeout_s: float = TIMEOUT_S, *, needs_trainer: bool = False
    ) -> bytes:
        with self._open("POST", path, content, timeout_s=timeout_s, needs_trainer=needs_trainer) as response:
            if response.status >= http.client.BAD_REQUEST:
                raise OperatorError.from_fields(_error_fields(response))
            return response.read()

    @contextlib.contextmanager
    def _open(
        self, method: str, path: str, content: Buffer | None = None, *, timeout_s: float, needs_trainer: bool = False
    ) -> Iterator[http.client.HTTPResponse]:
        connection = UnixConnection(self.state / SOCKET_NAME, timeout_s)
        try:
            _send_request(connection, method, path, content)
            if needs_trainer:
                self._await_trainer(connection, timeout_s)
            with connection.getresponse() as response:
                yield response
        except PermissionError:
            raise OperatorError(
                f"permission denied for the node at {self.state}: {permission_hint(self.state)}"
            ) from None
        except (OSError, http.client.HTTPException) as error:
            reason = _describe_failure(error)
            raise NodeGoneError(
                f"the node at {self.state} does not respond ({reason}); is it running, and is this its configuration?"
            ) from None
        finally:
            connection.close()

    def _await_trainer(self, connection: UnixConnection, timeout_s: float) -> None:
        """Wait for a response. The timeout begins again while the trainer loads its data. Raises TimeoutError."""
        deadline = time.monotonic() + timeout_s
        poller = select.poll()
        poller.register(connection.sock, select.POLLIN)
        interval_ms = 1000 * timeout_s / 10
        while not poller.poll(interval_ms):
            with contextlib.suppress(NodeGoneError):  # a busy node may still respond to the request
                if self.active_status().loading:
                    deadline = time.monotonic() + timeout_s
            if time.monotonic() >= deadline:
                raise TimeoutError("timed out")


def _send_request(connection: UnixConnection, method: str, path: str, content: Buffer | None) -> None:
    if content is None:
        connection.request(method, path)
        return

    # The node may refuse a large upload before its end, for example for a full disk. Its response then says why.
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        connection.request(method, path, read_chunks(content), headers={"Content-Length": str(len(content))})


def _describe_failure(error: OSError | http.client.HTTPException) -> str:
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__


def _study_query(study: StudyName | None) -> str:
    if study is None:
        return ""
    return "?study=" + urllib.parse.quote(study, safe="")


def _require_ok(response: http.client.HTTPResponse) -> None:
    if response.status == http.client.SERVICE_UNAVAILABLE:
        raise NodeGoneError.from_fields(_error_fields(response))
    if response.status != http.client.OK:
        raise OperatorError.from_fields(_error_fields(response))


def _error_fields(response: http.client.HTTPResponse) -> ErrorFields:
    body = response.read().decode(errors="replace").strip()
    message = body or f"the node responded with status {response.status}"
    return parse_error_header(response.getheader(ERROR_HEADER), message)
