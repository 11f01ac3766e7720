"""Builds the evidence file for auditors: the signed history of one study's models. ``check.py`` verifies it."""

import base64
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from appliance.cluster.raft.disaster_recovery import RECOVERY_TERM_STEP
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.hash_chain import hash_entry
from appliance.cluster.raft.membership import decode_membership, encode_membership
from appliance.cluster.raft.messages import Entry, Hash, Index, LogPoint, QuorumCertificate
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import CertifiedEntries
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, NodeName, RequestId
from appliance.evidence.store import EvidenceStore, Start, StoredEvidence, decode_audited_entry
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.members import MemberRecord, member_fingerprint
from appliance.protocol.model_metadata import GlobalModel
from appliance.protocol.operator_requests import SetApproval, SetStudyState, SiteRequest
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.system.checksummed import Absent

FORMAT = "p2pfl-node evidence 1"
CHUNK_BYTES = 2**18

Json = dict[str, Any]


@dataclass(frozen=True)
class ExportRequest:
    """A copy of what the replicated state says about a study, for use on another thread.

    Attributes:
        lineage: the versions that are still in memory. The signed ones come from the store.
        sites: the sites that approved (True) or refused (False) the study.
        membership: see ``report_membership``.
        certificates: the node certificates of a shared CA that the node knows (DER).
        read_version: reads the transcript of an analysis from the model store.
        totals: whether to include all totals of an analysis, and not only its result.
        end: for an archived study, the log index at which it ends. Later entries with its name are not its own.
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


def report_membership(studies: Studies) -> Json:
    """Return the past membership changes and the pending requests, with who asked. Nobody has signed this summary."""
    requests = studies.member_requests

    def item(kind: str, node: str, by: Iterable[NodeName], record: MemberRecord | None = None) -> Json:
        fingerprint = member_fingerprint(node, record) if record and record.anchor else ""
        return {"kind": kind, "node": node, "by": sorted(by), "fingerprint": fingerprint}

    admissions = requests.admission_requesters().items()
    pending = [
        *(item("replace" if each.replaces else "add", each.node, by, each.record) for each, by in admissions),
        *(item("add", node, [by]) for node, by in sorted(requests.added_by.items())),
        *(item("remove", node, by) for node, by in sorted(studies.removals.items()) if by),
        *(item("update", node, [node], record) for node, record in sorted(requests.updates.items())),
        *(item("demote", node, [node]) for node in requests.demotions),
        *([item("migrate", "", requests.acceptances)] if requests.acceptances else []),
    ]
    return {"changes": msgspec.to_builtins(requests.events), "pending": pending}


def export_evidence(request: ExportRequest, store: EvidenceStore) -> Generator[bytes, None, None]:
    """Yield the evidence file (JSON) in chunks. Entries of other studies are redacted to hashes.

    Raises OperatorError or StateError.
    """
    analysis = _analysis_fields(request)
    study = msgspec.json.encode(request.study, order="sorted").decode()
    chunk = bytearray(msgspec.json.encode({"format": FORMAT, "cluster": request.cluster, "study": study})[:-1])
    chunk += b',"steps":['
    with store.read() as stored:
        export = _Export(request, stored)
        for position, step in enumerate(export.steps()):
            chunk += (b",\n" if position else b"\n") + msgspec.json.encode(step)
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
    yield bytes(chunk) + b"\n]," + msgspec.json.encode(export.remaining_fields() | analysis)[1:]


def _analysis_fields(request: ExportRequest) -> Json:
    """Return an analysis's result if it has one, and its totals if they are requested."""
    name = request.study.name
    head = request.lineage[-1] if request.lineage else None
    if request.totals and request.study.kind.has_model:
        raise OperatorError(f"{name} is not an analysis, so it has no totals")
    if head is None or not head.version or not (request.totals or (head.question and head.question.is_final)):
        return {}
    if isinstance(content := request.read_version(head.digest), Absent):
        raise OperatorError(f"this node has not received version {head.version} of {name}; retry, or use another node")
    result = Transcript.decode(content).result
    fields = {} if result is None else {"result": result.decode(errors="replace")}
    return fields | ({"totals": _base64(content)} if request.totals else {})


class _Export:
    """One pass over the store, which selects the entries that nodes applied to the study."""

    def __init__(self, request: ExportRequest, stored: StoredEvidence) -> None:
        self._request = request
        self._stored = stored
        self._digest = request.study.digest
        self._start = stored.starts.get((request.study.name, request.started), 0)
        self._lineage = {_version_key(model): model for model in request.lineage}
        self._newest = max(self._lineage, default=(-1, False))
        self._histories: list[tuple[VoterHistory, list[Json]]] = []
        self._equivocations: list[list[Json]] = []
        self._decided: dict[NodeName, bool] = {}
        self._seen_requests: set[RequestId] = set()
        self._previous: GlobalModel | None = None
        self._inherited: list[GlobalModel] = []

    def steps(self) -> Iterator[Json]:
        for record in self._stored.records:
            match record:
                case QuorumCertificate() as first, QuorumCertificate() as second:
                    self._equivocations.append([_encode_certificate(first), _encode_certificate(second)])
                case VoterHistory() as history, CertifiedEntries() as certified:
                    of_study, of_members = self._select(certified, history)
                    if of_members:
                        self._histories[-1][1].append(_redact(certified, of_members))
                    if of_study:
                        yield {"history": len(self._histories) - 1, **_redact(certified, of_study)}

    def _select(self, certified: CertifiedEntries, history: VoterHistory) -> tuple[set[Index], set[Index]]:
        """Return the indexes of the entries about the study, and of those about members that the history lacks."""
        last, requests = self._histories[-1] if self._histories else (None, [])
        if last is history or (last and last.first == history.first and _is_prefix(last, history)):
            self._histories[-1] = history, requests
        else:
            self._histories.append((history, []))
        of_study = set()
        of_members = set()
        for entry in certified.entries:
            if (audited := decode_audited_entry(entry)) is None:
                continue
            study, payload, _ = audited
            if isinstance(payload, SiteRequest):
                if payload.request in self._seen_requests:
                    continue  # nodes ignore an entry that is committed a second time
                self._seen_requests.add(payload.request)
            if payload is None:
                is_voter_change = any(change.entry.index == entry.index for change in history.changes)
                if not is_voter_change and decode_membership(entry).is_anchored:
                    of_members.add(entry.index)
            elif study is None:
                of_members.add(entry.index)
            elif study == self._request.study.name and self._add(payload, entry.index):
                of_study.add(entry.index)
        return of_study, of_members

    def _add(self, payload: GlobalModel | SiteRequest, index: Index) -> bool:
        """Add an entry that has the study's name, and return whether it belongs to this study."""
        if index < self._start or (self._request.end is not None and index >= self._request.end):
            return False
        if isinstance(payload, GlobalModel):
            return self._add_version(payload)
        change = payload.change
        if isinstance(change, SetStudyState):
            return not self._request.study.kind.has_model
        if index == self._start or (isinstance(change, SetApproval) and change.digest == self._digest):
            self._decided[payload.by] = not isinstance(change, SetApproval) or change.approves
            return True
        return False

    def _add_version(self, model: GlobalModel) -> bool:
        key = _version_key(model)
        previous = self._previous
        if (applied := self._lineage.get(key)) is not None:  # it may lack details of its metrics
            is_applied = (applied.term, applied.round, applied.digest) == (model.term, model.round, model.digest)
        else:
            is_after_start = bool(self._start) or model.committed_at >= self._request.started[1]
            is_fork = previous is not None and model.version == previous.version + 1 and model.base != previous.digest
            is_ours = is_after_start and (model.study_digest or self._digest) == self._digest
            is_applied = is_ours and not is_fork and not model.is_tally and key < self._newest
        if not is_applied or (previous is not None and key <= _version_key(previous)):
            return False
        if previous is None or previous.term // RECOVERY_TERM_STEP != model.term // RECOVERY_TERM_STEP:
            self._inherited += self._versions_between(previous, key)
        self._previous = model
        return True

    def _versions_between(self, previous: GlobalModel | None, end: tuple[int, bool]) -> list[GlobalModel]:
        """Return the consecutive versions in memory that lead up to ``end``.

        Only those that the cluster inherited when it was bootstrapped are legitimately unsigned: release 0.1 created
        them, or they were uncommitted when a disaster recovery began. Any other unsigned version is left out: it has
        lost its signatures, and an auditor must see the gap.
        """
        versions = []
        version = end[0] - (not end[1])
        while (version, False) in self._lineage and (previous is None or version > previous.version):
            versions.append(self._lineage[version, False])
            version -= 1
        return versions[::-1]

    def remaining_fields(self) -> Json:
        """Return the fields that are known only after ``steps``."""
        request = self._request
        archived = self._stored.certificates
        unsigned = self._inherited
        if self._previous is None and self._lineage:
            unsigned = [*self._versions_between(None, self._newest), self._lineage[self._newest]]
        sites = {site: approves for site, approves in request.sites.items() if self._decided.get(site) != approves}
        certificates = {**archived, **dict.fromkeys(request.certificates, False)}
        return {
            "certificates": [_base64(der) for der, is_ca in certificates.items() if not is_ca],
            "authorities": [_base64(der) for der, is_ca in certificates.items() if is_ca],
            "histories": [{**_encode_history(history), "requests": requests} for history, requests in self._histories],
            "contradictions": self._equivocations,
            "unsigned": {"sites": sites, "versions": unsigned},
            "membership": request.membership,
        }


def _is_prefix(earlier: VoterHistory, later: VoterHistory) -> bool:
    return [each.entry for each in earlier.changes] == [each.entry for each in later.changes[: len(earlier.changes)]]


def _version_key(model: GlobalModel) -> tuple[int, bool]:
    return model.version, model.is_tally


def _redact(certified: CertifiedEntries, disclosed: set[Index]) -> Json:
    items = (entry if entry.index in disclosed else hash_entry(entry) for entry in certified.entries)
    return _encode_segment(certified.before, items, certified.commit_qc)


def _encode_history(history: VoterHistory) -> Json:
    changes = [_encode_segment(change.before, [change.entry, *change.later_hashes], change.commit_qc) for change in history.changes]
    return {"first": _base64(encode_membership(history.first)), "changes": changes}


def _encode_segment(before: LogPoint, entries: Iterable[Entry | Hash], qc: QuorumCertificate) -> Json:
    """Encode consecutive entries (some redacted to hashes) and the commit certificate of the last one."""
    return {
        "before": {"index": before.index, "chain": before.chain.hex()},
        "entries": [
            {"entry": _base64(msgspec.msgpack.encode(each))} if isinstance(each, Entry) else {"hash": each.hex()}
            for each in entries
        ],
        **_encode_certificate(qc),
    }


def _encode_certificate(qc: QuorumCertificate) -> Json:
    signatures = {node: _base64(signature) for node, signature in qc.signatures.items()}
    return {"claim": _base64(encode_vote(qc.vote)), "signatures": signatures}


def _base64(content: bytes) -> str:
    return base64.b64encode(content).decode()
