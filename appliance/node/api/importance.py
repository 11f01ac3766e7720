"""The response of ``GET /v1/importance``: the feature importance of a study's trees."""

import asyncio
from collections import defaultdict

import msgspec

from appliance.aggregation.trees.forest import parse_forest
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, StudyName, Version
from appliance.common.zero_copy import Buffer
from appliance.config.task_types.registry import task_type
from appliance.node.api.node_interface import NodeBackend


async def encode_importance(node: NodeBackend, name: StudyName) -> bytes:
    """Return the best stored model's features with their shares of the gain, largest first. Raises OperatorError."""
    columns = _feature_columns(node, name)
    model = await node.model(name)
    if model is None:
        raise OperatorError(f"this node has no model of the study {name}")

    digest, content = model
    try:
        shares, trees = await asyncio.to_thread(_gain_shares, content)
    except RemoteError as error:
        raise OperatorError(error.reason) from None

    by_column: defaultdict[str, float] = defaultdict(float)  # a column of unknown type is two features
    for column, share in zip(columns, shares, strict=False):
        by_column[column] += share
    largest_first = sorted(by_column, key=lambda column: -by_column[column])
    features = [(column, by_column[column]) for column in largest_first]

    version = _find_version(node, name, digest)
    return msgspec.json.encode({"version": version, "features": features, "trees": trees})


def _feature_columns(node: NodeBackend, name: StudyName) -> list[str]:
    """Return the column name of each feature of a study's trees. Raises OperatorError if the study has no trees."""
    for details in node.studies_named(name, archived=True):
        study = details.study
        if study.kind.sums_histograms:
            schema = task_type(study.task).schema()
            if schema is not None:
                return [*schema.numbers, *schema.categories]
    raise OperatorError("name a study with trees")


def _gain_shares(content: Buffer) -> tuple[list[float], int]:
    """Return each feature's fraction of the gain in an encoded forest, and the number of trees. Raises RemoteError."""
    forest = parse_forest(bytes(content[:]))
    return forest.importance(), forest.finished_trees


def _find_version(node: NodeBackend, name: StudyName, digest: Digest) -> Version | None:
    for entry in node.lineage(study=name):
        if entry.digest == digest:
            return entry.version
    return None
