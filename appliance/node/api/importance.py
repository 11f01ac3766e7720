"""The response of ``GET /v1/importance``: the feature importance and the column curves of a study's trees."""

import asyncio
from collections import defaultdict

import msgspec

from appliance.aggregation.model_schema import Schema
from appliance.aggregation.trees.forest import Floats, Forest, parse_forest
from appliance.aggregation.trees.private.effects import feature_effects
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, StudyName, Version
from appliance.common.zero_copy import Buffer
from appliance.node.api.node_interface import NodeBackend
from appliance.sdk.views.importance import ColumnCurve, Importance
from appliance.task_types.registry import task_type

_EFFECT_DECIMALS = 4


async def encode_importance(node: NodeBackend, name: StudyName) -> bytes:
    """Return the ``Importance`` of the best stored model. Raises OperatorError."""
    schema = _find_schema(node, name)
    model = await node.model(name)
    if model is None:
        raise OperatorError(f"this node has no model of the study {name}")

    digest, content = model
    version = _find_version(node, name, digest)
    try:
        importance = await asyncio.to_thread(describe_columns, content, schema, version)
    except RemoteError as error:
        raise OperatorError(error.reason) from None
    return msgspec.json.encode(importance)


def _find_schema(node: NodeBackend, name: StudyName) -> Schema:
    """Return the columns and classes of a study's trees. Raises OperatorError if the study has no trees."""
    for details in node.studies_named(name, archived=True):
        study = details.study
        if study.kind.sums_histograms:
            schema = task_type(study.task).schema()
            if schema is not None:
                return schema
    raise OperatorError("name a study with trees")


def describe_columns(content: Buffer, schema: Schema, version: Version | None) -> Importance:
    """Return the importance and the curves of an encoded forest's columns. Raises RemoteError."""
    forest = parse_forest(bytes(content[:]))
    columns = [*schema.numbers, *schema.categories]
    sizes = (len(columns), len(schema.numbers), len(schema.classes))
    if sizes != (forest.features, forest.numeric_features, forest.classes):
        raise RemoteError("the model's trees are for other columns or classes")

    by_column: defaultdict[str, float] = defaultdict(float)  # a column of unknown type is two features
    for column, share in zip(columns, forest.importance(), strict=True):
        by_column[column] += share
    largest_first = sorted(by_column, key=lambda column: -by_column[column])
    features = [(column, by_column[column]) for column in largest_first]

    curves = []
    for feature, effects in feature_effects(forest).items():
        curves.append(_column_curve(forest, schema, feature, columns[feature], effects))
    curves.sort(key=lambda curve: -by_column[curve.column])
    return Importance(version=version, features=features, trees=forest.finished_trees, curves=curves)


def _column_curve(forest: Forest, schema: Schema, feature: int, column: str, effects: Floats) -> ColumnCurve:
    classes = schema.classes[-forest.outputs :]
    by_class = dict(zip(classes, effects.T.round(_EFFECT_DECIMALS).tolist(), strict=True))
    entries = forest.bins[feature, : forest.bin_counts[feature] - 2].tolist()
    if feature < forest.numeric_features:
        return ColumnCurve(column=column, edges=entries, labels=[], effects=by_class)

    vocabulary = schema.categories[column]
    listed = () if isinstance(vocabulary, int) else vocabulary
    names = dict(enumerate(listed, start=1))
    labels = [names.get(code, f"(hash code {code})") for code in map(int, entries)]
    return ColumnCurve(column=column, edges=None, labels=["(other)", *labels], effects=by_class)


def _find_version(node: NodeBackend, name: StudyName, digest: Digest) -> Version | None:
    for entry in node.lineage(study=name):
        if entry.digest == digest:
            return entry.version
    return None
