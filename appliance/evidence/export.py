"""Builds the evidence file for auditors: the signed history of one study's models. ``check.py`` verifies it."""

import base64
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from appliance.common.ids import NodeName, RequestId
from appliance.common.model_metadata import GlobalModel
from appliance.common.study import Study
from appliance.evidence.store import StoredEvidence, decode_audited_entry
from appliance.protocol.operator_requests import (
    SetApproval,
    SignedRequest,
    SiteRequest,
    StartStudy,
    decode_site_request,
)
from appliance.raft.disaster_recovery import RECOVERY_TERM_STEP
from appliance.raft.hard_state import VoterHistory
from appliance.raft.hash_chain import hash_entry
from appliance.raft.membership import encode_membership
from appliance.raft.messages import Entry, Hash, Index, LogPoint, QuorumCertificate
from appliance.raft.quorum_certificates import encode_vote

FORMAT = "p2pfl-node evidence 1"


def build_evidence(
    study: Study,
    lineage: Sequence[GlobalModel],
    sites: Mapping[NodeName, bool],
    *,
    stored: StoredEvidence,
    certificates: Iterable[bytes],
    cluster: str,
    started: tuple[NodeName, float],
) -> bytes:
    """Return the evidence file as JSON.

    Args:
        lineage: all model versions of the study.
        sites: the sites that approved (True) or refused (False) the study.
        stored: the contents of the ``EvidenceStore``. Entries of other studies are redacted to hashes.
        certificates: all certificates known to the node (DER).
        started: the site that started the study, and the Unix time. They distinguish the study from a deleted one that
            had the same settings.
    """
    models = {_version_key(model): model for model in lineage}
    start = _find_start(stored, study, started)
    decided: dict[NodeName, bool] = {}
    seen_requests: set[RequestId] = set()
    signed: set[tuple[int, bool]] = set()
    histories: list[VoterHistory] = []
    steps = []
    for history, certified in stored.segments:
        if not histories or histories[-1].first != history.first or len(history.changes) < len(histories[-1].changes):
            histories.append(history)
        histories[-1] = history
        items = []
        for entry in certified.entries:
            payload, is_disclosed = decode_audited_entry(entry), False
            # Nodes ignore an entry that is committed a second time, so duplicates are redacted.
            if isinstance(payload, GlobalModel):
                is_disclosed = (
                    entry.index > start
                    and models.get(_version_key(payload)) == payload
                    and _version_key(payload) not in signed
                )
                if is_disclosed:
                    signed.add(_version_key(payload))
            elif (
                isinstance(payload, SignedRequest)
                and (request := decode_site_request(payload)).request not in seen_requests
            ):
                seen_requests.add(request.request)
                is_disclosed = entry.index == start or (entry.index > start and _is_decision(request, study))
                if is_disclosed:
                    decided[request.by] = not isinstance(request.change, SetApproval) or request.change.approves
            items.append(entry if is_disclosed else hash_entry(entry))
        if any(isinstance(each, Entry) for each in items):
            steps.append({"history": len(histories) - 1, **_encode_segment(certified.before, items, certified.proof)})
    unsigned_decisions = {site: approves for site, approves in sites.items() if decided.get(site) != approves}
    study_json = msgspec.json.encode(study, order="sorted")
    content = {
        "format": FORMAT,
        "cluster": cluster,
        "study": study_json.decode(),
        "certificates": [_base64(each) for each in certificates],
        "histories": [_encode_history(history) for history in histories],
        "steps": steps,
        "contradictions": [
            [_encode_certificate(first), _encode_certificate(second)] for first, second in stored.equivocations
        ],
        "unsigned": {"sites": unsigned_decisions, "versions": _inherited_versions(lineage, signed)},
    }
    return msgspec.json.encode(content)


def _inherited_versions(lineage: Sequence[GlobalModel], signed: Container[tuple[int, bool]]) -> list[GlobalModel]:
    """Return the versions that are legitimately unsigned, because the cluster inherited them when it was bootstrapped.

    Release 0.1 created them, or they were uncommitted when a disaster recovery began. Any other unsigned version is
    left out: it will either reach the store soon, or has lost its signatures, and then an auditor must see the gap.
    """
    inherited: list[GlobalModel] = []
    gap: list[GlobalModel] = []
    previous_generation = None
    for model in lineage:
        if _version_key(model) not in signed:
            gap.append(model)
            continue
        generation = model.term // RECOVERY_TERM_STEP
        if generation != previous_generation:
            inherited += gap
        gap, previous_generation = [], generation
    return gap if previous_generation is None else inherited


def _version_key(model: GlobalModel) -> tuple[int, bool]:
    return model.version, model.is_tally


def _find_start(stored: StoredEvidence, study: Study, started: tuple[NodeName, float]) -> Index:
    """Return the log index of the request that started the study, or 0 if this node does not have it."""
    for _, certified in stored.segments:
        for entry in certified.entries:
            if isinstance(payload := decode_audited_entry(entry), SignedRequest):
                request = decode_site_request(payload)
                is_start = isinstance(request.change, StartStudy) and request.change.study == study
                if is_start and (request.by, payload.at) == started:
                    return entry.index
    return 0


def _is_decision(request: SiteRequest, study: Study) -> bool:
    change = request.change
    return isinstance(change, SetApproval) and (change.study, change.digest) == (study.name, study.digest)


def _encode_history(history: VoterHistory) -> dict[str, Any]:
    changes = [_encode_segment(change.before, [change.entry, *change.then], change.proof) for change in history.changes]
    return {"first": _base64(encode_membership(history.first)), "changes": changes}


def _encode_segment(before: LogPoint, entries: Iterable[Entry | Hash], qc: QuorumCertificate) -> dict[str, Any]:
    """Encode consecutive entries (some redacted to hashes) and the commit certificate of the last one."""
    return {
        "before": {"index": before.index, "chain": before.chain.hex()},
        "entries": [
            {"entry": _base64(msgspec.msgpack.encode(each))} if isinstance(each, Entry) else {"hash": each.hex()}
            for each in entries
        ],
        **_encode_certificate(qc),
    }


def _encode_certificate(qc: QuorumCertificate) -> dict[str, Any]:
    signatures = {node: _base64(signature) for node, signature in qc.signatures.items()}
    return {"claim": _base64(encode_vote(qc.claim)), "signatures": signatures}


def _base64(content: bytes) -> str:
    return base64.b64encode(content).decode()
