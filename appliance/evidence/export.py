"""Builds the evidence file for auditors: the signed history of one study's models. ``check.py`` verifies it."""

import base64
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from appliance.common.ids import NodeName, RequestId
from appliance.common.model_metadata import GlobalModel
from appliance.common.study import Study
from appliance.evidence.store import Found, said
from appliance.protocol.requests import SetApproval, SignedRequest, SiteRequest, StartStudy, read_demand
from appliance.raft.hard_state import VoterHistory
from appliance.raft.hash_chain import digest_of
from appliance.raft.membership import encode_membership
from appliance.raft.messages import Entry, Hash, Index, LogPoint, QuorumCertificate
from appliance.raft.quorum_certificates import content_of
from appliance.raft.recovery import TERMS

FORMAT = "p2pfl-node evidence 1"


def evidence_of(
    study: Study,
    lineage: Sequence[GlobalModel],
    sites: Mapping[NodeName, bool],
    *,
    kept: Found,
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
        started: the site that started the study, and when. Distinguishes it from a deleted study with equal settings.
    """
    models = {_place(model): model for model in lineage}
    start = _find_start(kept, study, started)
    decided: dict[NodeName, bool] = {}
    requests: set[RequestId] = set()
    signed: set[tuple[int, bool]] = set()
    histories: list[VoterHistory] = []
    steps = []
    for roll, stretch in kept.stretches:
        if not histories or histories[-1].first != roll.first or len(roll.changes) < len(histories[-1].changes):
            histories.append(roll)
        histories[-1] = roll
        shown = []
        for entry in stretch.entries:
            found, is_shown = said(entry), False
            # Nodes ignore an entry that is committed a second time, so duplicates are redacted.
            if isinstance(found, GlobalModel):
                is_shown = entry.index > start and models.get(_place(found)) == found and _place(found) not in signed
                if is_shown:
                    signed.add(_place(found))
            elif isinstance(found, SignedRequest) and (demand := read_demand(found)).request not in requests:
                requests.add(demand.request)
                is_shown = entry.index == start or (entry.index > start and _is_decision(demand, study))
                if is_shown:
                    decided[demand.by] = not isinstance(demand.change, SetApproval) or demand.change.approves
            shown.append(entry if is_shown else digest_of(entry))
        if any(isinstance(each, Entry) for each in shown):
            steps.append({"history": len(histories) - 1, **_step(stretch.before, shown, stretch.proof)})
    undecided = {site: approves for site, approves in sites.items() if decided.get(site) != approves}
    text = msgspec.json.encode(study, order="sorted")
    content = {
        "format": FORMAT,
        "cluster": cluster,
        "study": text.decode(),
        "certificates": [_text(each) for each in certificates],
        "histories": [_history(roll) for roll in histories],
        "steps": steps,
        "contradictions": [[_proof(first), _proof(second)] for first, second in kept.contradictions],
        "unsigned": {"sites": undecided, "versions": _never_signed(lineage, signed)},
    }
    return msgspec.json.encode(content)


def _never_signed(lineage: Sequence[GlobalModel], signed: Container[tuple[int, bool]]) -> list[GlobalModel]:
    """Return the versions inherited at a cluster's bootstrap: created by 0.1, or uncommitted when nodes were lost.

    Any other version without signatures will reach the store soon or has lost them, and an auditor must see the gap.
    """
    found: list[GlobalModel] = []
    gap: list[GlobalModel] = []
    former = None
    for model in lineage:
        if _place(model) not in signed:
            gap.append(model)
            continue
        beginning = model.term // TERMS
        if beginning != former:
            found += gap
        gap, former = [], beginning
    return gap if former is None else found


def _place(model: GlobalModel) -> tuple[int, bool]:
    return model.version, model.is_tally


def _find_start(kept: Found, study: Study, started: tuple[NodeName, float]) -> Index:
    """Return the log index of the request that started the study, or 0 if this node does not have it."""
    for _, stretch in kept.stretches:
        for entry in stretch.entries:
            if isinstance(found := said(entry), SignedRequest):
                demand = read_demand(found)
                is_start = isinstance(demand.change, StartStudy) and demand.change.study == study
                if is_start and (demand.by, found.at) == started:
                    return entry.index
    return 0


def _is_decision(demand: SiteRequest, study: Study) -> bool:
    change = demand.change
    return isinstance(change, SetApproval) and (change.study, change.digest) == (study.name, study.digest)


def _history(roll: VoterHistory) -> dict[str, Any]:
    changes = [_step(change.before, [change.entry, *change.then], change.proof) for change in roll.changes]
    return {"first": _text(encode_membership(roll.first)), "changes": changes}


def _step(before: LogPoint, entries: Iterable[Entry | Hash], proof: QuorumCertificate) -> dict[str, Any]:
    """Encode consecutive entries (some redacted to hashes) and the commit certificate of the last one."""
    return {
        "before": {"index": before.index, "chain": before.chain.hex()},
        "entries": [
            {"entry": _text(msgspec.msgpack.encode(each))} if isinstance(each, Entry) else {"hash": each.hex()}
            for each in entries
        ],
        **_proof(proof),
    }


def _proof(proof: QuorumCertificate) -> dict[str, Any]:
    signatures = {node: _text(signature) for node, signature in proof.signatures.items()}
    return {"claim": _text(content_of(proof.claim)), "signatures": signatures}


def _text(content: bytes) -> str:
    return base64.b64encode(content).decode()
