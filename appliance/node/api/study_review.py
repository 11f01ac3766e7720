"""Builds the response of ``GET /v1/studies/NAME/review``."""

import asyncio

import msgspec

from appliance.common.errors import OperatorError
from appliance.node.api.node_interface import NodeBackend
from appliance.sdk.amendments import find_decision_subject
from appliance.sdk.review.builder import build_review
from appliance.sdk.review.findings import public_findings


async def encode_review(node: NodeBackend, name: str) -> bytes:
    """Return a study's review as JSON, without what only operators may see. Raises OperatorError."""
    await node.prepare_finished_studies()
    studies = node.studies()
    status = node.active_status(name)
    for listed in studies:
        if listed.view.name == name:
            details = find_decision_subject(listed, status.node)
            readiness = None if details.is_amendment else status.readiness.get(name)
            findings = public_findings(details, readiness)
            # Parsing the options of hundreds of studies must not delay heartbeats.
            review = await asyncio.to_thread(build_review, details, studies, status.node, findings)
            return msgspec.json.encode(review)
    raise OperatorError(f"there is no study {name}")
