"""Builds the evidence file for auditors: the signed history of one study's models. ``check.py`` verifies it."""

import base64
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from appliance.analysis.statistics.publication import protect_result
from appliance.cluster.raft.disaster_recovery import RECOVERY_TERM_STEP
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.hash_chain import hash_entry
from appliance.cluster.raft.membership import decode_membership, encode_membership
from appliance.cluster.raft.messages import Entry, Hash, Index, LogPoint, QuorumCertificate
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import CertifiedEntries
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, RequestId, Round
from appliance.evidence.store import EvidenceStore, Start, StoredEvidence, decode_audited_entry
from appliance.federation.studies.revisions import Revision
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.members import MemberRecord, member_fingerprint
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import (
    AmendStudy,
    BeginTraining,
    ReportData,
    SetAmendment,
    SetApproval,
    SetStudyState,
    SiteRequest,
    StartStudy,
)
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.system.checksummed import Absent
from appliance.task_types.registry import task_type

FORMAT = "p2pfl-node evidence 1"
CHUNK_BYTES = 2**18
_NOT_FOR_PUBLICATION = "Not for publication: the exact totals and the result can describe single people."

Json = dict[str, Any]


@dataclass(frozen=True)
class ExportRequest:
    """A copy of what the replicated state says about a study, for use on another thread.

    Attributes:
        study: the study as it was started.
        lineage: the versions that are still in memory. The signed versions come from the store.
        sites: the sites that approved (True) or refused (False) the study's current revision.
        membership: see ``report_membership``.
        certificates: the node certificates of a shared CA that the node knows (DER).
        read_version: reads the transcript of an analysis from the model store.
        totals: whether to include all totals of an analysis, and not only its result.
        end: for an archived study, the log index at which it ends. Later entries of this name belong to another study.
        amendments: the revisions after the first.
    """

    cluster: str
    study: Study
    started: Start
    lineage: Sequence[GlobalModel]
    sites: Mapping[NodeName, bool]
    membership: Json
    certificates: Sequence[bytes] = ()
    read_version: Callable[[Digest], bytes | Absent] = Absent
    totals: bool = False
    end: Index | None = None
    amendments: Sequence[Revision] = ()


def report_membership(studies: Studies) -> Json:
    """Return the past membership changes and the pending requests, with who asked. Nobody has signed this summary."""
    requests = studies.member_requests

    def item(kind: str, node: str, by: Iterable[NodeName], record: MemberRecord | None = None) -> Json:
        fingerprint = ""
        if record and record.anchor:
            fingerprint = member_fingerprint(node, record)
        return {"kind": kind, "node": node, "by": sorted(by), "fingerprint": fingerprint}

    pending = []
    for admission, sponsors in requests.admission_requesters().items():
        kind = "replace" if admission.replaces else "add"
        pending.append(item(kind, admission.node, by=sponsors, record=admission.record))
    for node, requester in sorted(requests.added_by.items()):
        pending.append(item("add", node, by=[requester]))
    for node, requesters in sorted(studies.removals.items()):
        if requesters:
            pending.append(item("remove", node, by=requesters))
    for node, record in sorted(requests.updates.items()):
        pending.append(item("update", node, by=[node], record=record))
    for node in requests.demotions:
        pending.append(item("demote", node, by=[node]))
    if requests.acceptances:
        pending.append(item("migrate", node="", by=requests.acceptances))

    return {"changes": msgspec.to_builtins(requests.events), "pending": pending}


def export_evidence(request: ExportRequest, store: EvidenceStore) -> Generator[bytes, None, None]:
    """Yield the evidence file (JSON) in chunks. Entries of other studies are redacted to hashes.

    Raises OperatorError or StateError.
    """
    analysis = _analysis_fields(request)
    study = _encode_study(request.study)
    header = msgspec.json.encode({"format": FORMAT, "cluster": request.cluster, "study": study})
    # The file is one JSON object. The steps are streamed between the fields of the header and of the trailer.
    chunk = bytearray(header.removesuffix(b"}"))
    chunk += b',"steps":['

    with store.read() as stored:
        export = _Export(request, stored)
        for position, step in enumerate(export.steps()):
            if position > 0:
                chunk += b","
            chunk += b"\n" + msgspec.json.encode(step)
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()

    trailer = msgspec.json.encode(export.remaining_fields() | analysis)
    yield bytes(chunk) + b"\n]," + trailer.removeprefix(b"{")


def _encode_study(study: Study) -> str:
    """Return the text from which a study's digest is computed."""
    return msgspec.json.encode(study, order="sorted").decode()


def _analysis_fields(request: ExportRequest) -> Json:
    """Return an analysis's result if it may be published, and its result and totals if they are requested."""
    name = request.study.name
    if request.totals and request.study.kind.has_model:
        raise OperatorError(f"{name} is not an analysis, so it has no totals")

    head = request.lineage[-1] if request.lineage else None
    if head is None or head.version == 0:
        return {}
    has_result = head.question is not msgspec.UNSET and head.question.is_final
    if not has_result and not request.totals:
        return {}

    content = request.read_version(head.digest)
    if isinstance(content, Absent):
        raise OperatorError(
            f"this node has not received version {head.version} of {name}", remedy="retry, or use another node"
        )

    fields: Json = {}
    result = Transcript.decode(content).result
    if result is not None:
        if request.totals or _is_shown_as_signed(result, request.study):
            fields["result"] = result.decode(errors="replace")
        else:
            fields["result_withheld"] = True
    if request.totals:
        fields["notice"] = _NOT_FOR_PUBLICATION
        fields["totals"] = _base64(content)
    return fields


def _is_shown_as_signed(result: bytes, study: Study) -> bool:
    """Return whether a signed result has no figure from which a hidden count follows."""
    if not task_type(study.task).declares_totals:  # a plug-in protects its own tables
        return True
    try:
        return protect_result(result, study.task).is_exact
    except OperatorError:  # a result that can't be shown must not prevent an audit
        return False


class _VersionKey(NamedTuple):
    """A model's position in the lineage. A final evaluation sorts after the version that it evaluates."""

    version: int
    is_final_evaluation: bool = False


class _Export:
    """One pass over the store, which selects the entries that nodes applied to the study."""

    def __init__(self, request: ExportRequest, stored: StoredEvidence) -> None:
        self._request = request
        self._stored = stored
        self._digest = request.study.digest
        self._amendments = {revision.study.digest: revision.study for revision in request.amendments}
        self._start_index = stored.starts.get((request.study.name, request.started), 0)
        self._lineage = {_version_key(model): model for model in request.lineage}
        self._newest = max(self._lineage, default=_VersionKey(version=-1))

        self._histories: list[tuple[VoterHistory, list[Json]]] = []
        self._equivocations: list[list[Json]] = []
        self._decided: dict[tuple[Digest, NodeName], bool] = {}
        self._refusing: set[NodeName] = set()
        self._seen_requests: set[RequestId] = set()
        self._is_summing = False
        self._previous: GlobalModel | None = None
        self._unsigned_versions: list[GlobalModel] = []

    def steps(self) -> Iterator[Json]:
        """Yield the segments that have entries of the study, and collect what ``remaining_fields`` returns."""
        for record in self._stored.records:
            match record:
                case QuorumCertificate() as first, QuorumCertificate() as second:
                    self._equivocations.append([_encode_certificate(first), _encode_certificate(second)])
                case VoterHistory() as history, CertifiedEntries() as certified:
                    self._add_history(history)
                    study_indexes, member_indexes = self._select(certified, history)
                    if member_indexes:
                        _, requests = self._histories[-1]
                        requests.append(_redact(certified, disclosed=member_indexes))
                    if study_indexes:
                        segment = _redact(certified, disclosed=study_indexes)
                        yield {"history": len(self._histories) - 1, **segment}

    def _add_history(self, history: VoterHistory) -> None:
        """Replace the last voter history if ``history`` continues it; otherwise append ``history``."""
        if self._histories:
            last, requests = self._histories[-1]
            if last is history or _is_prefix(last, history):
                self._histories[-1] = history, requests
                return

        self._histories.append((history, []))

    def _select(self, certified: CertifiedEntries, history: VoterHistory) -> tuple[set[Index], set[Index]]:
        """Return the indexes of the study's entries, and of the membership entries that the voter history lacks."""
        study_indexes = set()
        member_indexes = set()
        for entry in certified.entries:
            audited = decode_audited_entry(entry)
            if audited is None:
                continue

            payload = audited.payload
            if isinstance(payload, SiteRequest):
                if payload.request in self._seen_requests:
                    continue  # nodes ignore an entry that is committed a second time
                self._seen_requests.add(payload.request)

            if payload is None:  # a membership
                is_voter_change = any(change.entry.index == entry.index for change in history.changes)
                if not is_voter_change and decode_membership(entry).is_anchored:
                    member_indexes.add(entry.index)
            elif audited.study is None:  # a request to change the membership
                member_indexes.add(entry.index)
            elif audited.study == self._request.study.name:
                belongs_to_study = self._add_study_entry(payload, entry.index)
                if belongs_to_study:
                    study_indexes.add(entry.index)

        return study_indexes, member_indexes

    def _add_study_entry(self, payload: GlobalModel | SiteRequest, index: Index) -> bool:
        """Add an entry that has the study's name, and return whether it belongs to this study."""
        if index < self._start_index:
            return False
        if self._request.end is not None and index >= self._request.end:
            return False
        if isinstance(payload, GlobalModel):
            return self._add_sum(payload) if self._is_summing else self._add_version(payload)

        change = payload.change
        if index == self._start_index and isinstance(change, StartStudy):
            self._is_summing = bool(change.study.task.sums) and not change.first.sums
        if isinstance(change, BeginTraining):
            self._is_summing = False
            return self._is_own_digest(change.digest)
        if isinstance(change, SetStudyState):
            return self._is_summing or not self._request.study.kind.has_model
        if isinstance(change, ReportData | SetAmendment):
            return self._is_own_digest(change.digest)

        # Starting or amending a study implies approving it.
        if isinstance(change, AmendStudy) and change.study.first_digest == self._digest:
            self._amendments[change.study.digest] = change.study
            self._decided[change.study.digest, payload.by] = True
        elif isinstance(change, SetApproval) and self._is_own_digest(change.digest):
            self._decided[change.digest, payload.by] = change.approves
            if not change.approves:
                self._refusing.add(payload.by)
        elif index == self._start_index:
            self._decided[self._digest, payload.by] = True
        else:
            return False
        return True

    def _add_sum(self, model: GlobalModel) -> bool:
        """Return whether a version belongs to the sums of the study's script. Nodes have dropped their lineage."""
        return model.study_digest == self._digest

    def _is_own_digest(self, digest: Digest) -> bool:
        return digest == self._digest or digest in self._amendments

    def _digest_in(self, round_: Round) -> Digest:
        """Return the digest of the settings that were in force in a round."""
        for revision in reversed(self._request.amendments):
            if revision.first_round <= round_:
                return revision.study.digest
        return self._digest

    def _is_signed(self, site: NodeName, *, approves: bool) -> bool:
        """Return whether the store has a site's current decision."""
        amendments = self._request.amendments
        if not amendments:
            return self._decided.get((self._digest, site)) == approves
        if not approves:  # the refusal of one revision extends to others
            return site in self._refusing
        return self._decided.get((amendments[-1].study.digest, site), False)

    def _add_version(self, model: GlobalModel) -> bool:
        """Add a committed model if it continues the study's lineage, and return whether it does."""
        if not self._was_applied(model):
            return False

        key = _version_key(model)
        previous = self._previous
        if previous is not None and key <= _version_key(previous):
            return False

        recovery = model.term // RECOVERY_TERM_STEP
        if previous is None or previous.term // RECOVERY_TERM_STEP != recovery:
            self._unsigned_versions += self._versions_between(previous, end=key)
        self._previous = model
        return True

    def _was_applied(self, model: GlobalModel) -> bool:
        """Return whether the nodes applied a committed model to this study, instead of ignoring the model."""
        key = _version_key(model)
        applied = self._lineage.get(key)
        if applied is not None:  # the version in memory may lack details of its metrics
            is_same_round = applied.term == model.term and applied.round == model.round
            return is_same_round and applied.digest == model.digest

        _, started_at = self._request.started
        is_after_start = self._start_index > 0 or model.committed_at >= started_at
        if not is_after_start:
            return False
        if model.study_digest and model.study_digest != self._digest_in(model.round):
            return False

        previous = self._previous
        if previous is not None:
            is_fork = model.version == previous.version + 1 and model.base != previous.digest
            if is_fork:
                return False

        if model.is_tally:
            return self._was_extended(model)
        return key < self._newest

    def _was_extended(self, evaluation: GlobalModel) -> bool:
        """Return whether an amendment has continued the study after a final evaluation, which the lineage drops."""
        previous = self._previous
        if previous is None or previous.version != evaluation.version or previous.digest != evaluation.digest:
            return False
        later = (revision for revision in self._request.amendments if revision.first_round > evaluation.round)
        return any(revision.base_version == evaluation.version for revision in later)

    def _versions_between(self, previous: GlobalModel | None, end: _VersionKey) -> list[GlobalModel]:
        """Return the consecutive versions in memory that lead up to ``end``, without ``previous`` and ``end``.

        Only versions that the cluster inherited when it was bootstrapped are legitimately unsigned: release 0.1 created
        them, or they were uncommitted when a disaster recovery began. Any other unsigned version is left out: it has
        lost its signatures, and an auditor must see the gap.
        """
        newest_first = []
        version = end.version if end.is_final_evaluation else end.version - 1
        while previous is None or version > previous.version:
            model = self._lineage.get(_VersionKey(version=version))
            if model is None:
                break
            newest_first.append(model)
            version -= 1
        return newest_first[::-1]

    def remaining_fields(self) -> Json:
        """Return the fields that are known only after ``steps``."""
        request = self._request
        unsigned = self._unsigned_versions
        if self._previous is None and self._lineage:  # no version is signed
            unsigned = self._versions_between(previous=None, end=self._newest)
            unsigned.append(self._lineage[self._newest])
        sites = {}
        for site, approves in request.sites.items():
            if not self._is_signed(site, approves=approves):
                sites[site] = approves

        certificates = dict(self._stored.certificates)
        for node_certificate in request.certificates:
            certificates[node_certificate] = False  # not a CA

        fields: Json = {
            "certificates": [_base64(der) for der, is_ca in certificates.items() if not is_ca],
            "authorities": [_base64(der) for der, is_ca in certificates.items() if is_ca],
            "histories": [{**_encode_history(history), "requests": requests} for history, requests in self._histories],
            "contradictions": self._equivocations,
            "unsigned": {"sites": sites, "versions": unsigned},
            "membership": request.membership,
        }
        if self._amendments:
            fields["amendments"] = [_encode_study(study) for study in self._amendments.values()]
        return fields


def _is_prefix(earlier: VoterHistory, later: VoterHistory) -> bool:
    if earlier.first != later.first:
        return False

    earlier_entries = [change.entry for change in earlier.changes]
    later_entries = [change.entry for change in later.changes]
    return earlier_entries == later_entries[: len(earlier_entries)]


def _version_key(model: GlobalModel) -> _VersionKey:
    return _VersionKey(version=model.version, is_final_evaluation=model.is_tally)


def _redact(certified: CertifiedEntries, disclosed: set[Index]) -> Json:
    """Encode certified entries. An entry whose index is not in ``disclosed`` is replaced by its hash."""
    items = (entry if entry.index in disclosed else hash_entry(entry) for entry in certified.entries)
    return _encode_segment(certified.before, items, certified.commit_qc)


def _encode_history(history: VoterHistory) -> Json:
    changes = []
    for change in history.changes:
        segment = _encode_segment(change.before, [change.entry, *change.later_hashes], change.commit_qc)
        changes.append(segment)
    return {"first": _base64(encode_membership(history.first)), "changes": changes}


def _encode_segment(before: LogPoint, entries: Iterable[Entry | Hash], qc: QuorumCertificate) -> Json:
    """Encode consecutive entries (some redacted to hashes) and the commit certificate of the last entry."""
    encoded_entries = []
    for entry in entries:
        if isinstance(entry, Entry):
            content = msgspec.msgpack.encode(entry)
            encoded_entries.append({"entry": _base64(content)})
        else:
            encoded_entries.append({"hash": entry.hex()})

    return {
        "before": {"index": before.index, "chain": before.chain.hex()},
        "entries": encoded_entries,
        **_encode_certificate(qc),
    }


def _encode_certificate(qc: QuorumCertificate) -> Json:
    signatures = {node: _base64(signature) for node, signature in qc.signatures.items()}
    return {"claim": _base64(encode_vote(qc.vote)), "signatures": signatures}


def _base64(content: bytes) -> str:
    return base64.b64encode(content).decode()
