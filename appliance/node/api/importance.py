"""The response of ``GET /v1/importance``: the feature importance of a study's trees."""

import asyncio
from collections import defaultdict

import msgspec

from appliance.aggregation.trees.forest import parse_forest
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import StudyName
from appliance.config.task_types.registry import task_type
from appliance.node.api.node_interface import NodeBackend


async def encode_importance(node: NodeBackend, name: StudyName) -> bytes:
    """Return the best stored model's features with their shares of the gain, largest first. Raises OperatorError."""
    details = next(
        (each for each in node.studies() if each.study.name == name and each.study.kind.sums_histograms), None
    )
    if details is None or (schema := task_type(details.study.task).schema()) is None:
        raise OperatorError("name a study with trees")
    if (found := await node.model(name)) is None:
        raise OperatorError(f"this node has no model of the study {name}")
    digest, content = found
    try:
        shares = await asyncio.to_thread(lambda: parse_forest(bytes(content[:])).importance())
    except RemoteError as error:
        raise OperatorError(error.reason) from None
    by_name = defaultdict[str, float](float)  # a column of unknown type is two features
    for column, share in zip([*schema.numbers, *schema.categories], shares, strict=False):
        by_name[column] += share
    features = sorted(by_name.items(), key=lambda each: -each[1])
    version = next((each.version for each in node.lineage(study=name) if each.digest == digest), None)
    return msgspec.json.encode({"version": version, "features": features})
