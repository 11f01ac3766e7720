"""Turns the totals of a query into the next model. The totals are then discarded."""

from collections.abc import Iterator, Mapping

import numpy as np
from msgspec.structs import replace

from appliance.aggregation.lda import discriminant
from appliance.aggregation.lda.linear_algebra import Floats
from appliance.aggregation.lda.queries import (
    MAX_ACTIVE_PERSONS,
    QUERY_KEY,
    SITE_SIZES,
    TEMPERATURES,
    Query,
    count_directions,
)
from appliance.aggregation.model_description import read_description
from appliance.aggregation.serialization import network_arrays, read_layout, read_metadata, with_tensors
from appliance.common.errors import RemoteError
from appliance.common.small_counts import MIN_ROWS
from appliance.common.zero_copy import Buffer
from appliance.protocol.settings import Privacy

_MAX_WEIGHT = float(np.finfo(np.float32).max)


def first_query(model: Buffer) -> Query:
    """Return the query with which a study begins. Raises RemoteError.

    The nodes derive it, because the site that has made the initial model could skip the counts.
    """
    description = read_description(model)
    shapes = {tensor.name: tensor.shape for tensor in read_layout(model)}
    names = [] if description is None else [tensor.name for tensor in description.tensors[-2:]]
    match [shapes.get(name) for name in names]:
        case [(classes, features), (biases,)] if classes == biases and features:
            return Query(step="counts", weight=names[0], bias=names[1], classes=classes, features=features)
    raise RemoteError("the model's last layer is not linear with a bias; remove task.options.last_layer")


def next_model(
    base: Buffer, query: Query, totals: Mapping[str, Floats], privacy: Privacy
) -> Iterator[bytes | memoryview]:
    """Return the chunks of the next model. Raises RemoteError if the totals give no layer."""
    metadata = read_metadata(base)
    if query.step == "counts":
        metadata |= _moments_query(query, totals, privacy).to_metadata()
        return with_tensors(base, {}, metadata)

    if query.step == "moments":
        weights, biases = _fit(query, totals)
        metadata |= replace(query, step="losses", rare=()).to_metadata()
    else:
        temperature = TEMPERATURES[int(totals["losses"].argmin())]
        arrays = network_arrays(base[:])
        weights = arrays[query.weight].astype(np.float64) / temperature
        biases = arrays[query.bias].astype(np.float64) / temperature
        del metadata[QUERY_KEY]

    layer = {query.weight: weights.astype(np.float32), query.bias: biases.astype(np.float32)}
    return with_tensors(base, layer, metadata)


def _moments_query(query: Query, totals: Mapping[str, Floats], privacy: Privacy) -> Query:
    """Return the query that the counts permit. Members can subtract their own sums, so the largest don't count."""
    ignored_sites = 0 if privacy.trusted_sites else privacy.colluding
    min_active = max(MAX_ACTIVE_PERSONS, ignored_sites * MAX_ACTIVE_PERSONS + MIN_ROWS)
    rare = np.flatnonzero(np.rint(totals["active"]) < min_active)

    persons = 0
    for size, total in reversed(list(zip(SITE_SIZES, totals["sizes"], strict=True))):
        sites = max(0, round(total))
        persons += size * max(0, sites - ignored_sites)
        ignored_sites = max(0, ignored_sites - sites)

    directions = count_directions(query.features, persons)
    return replace(query, step="moments", directions=directions, rare=tuple(rare.tolist()))


def _fit(query: Query, totals: Mapping[str, Floats]) -> tuple[Floats, Floats]:
    present_classes = np.count_nonzero(np.rint(totals["counts"]) > 0)
    if present_classes < 2:
        raise RemoteError(
            f"fewer than two classes have {MIN_ROWS} training images or persons at a site; use a study without "
            "task.options.last_layer"
        )

    try:
        with np.errstate(all="ignore"):
            weights, biases = discriminant.fit(query, totals)
    except ValueError:
        raise RemoteError("its statistics of the features are invalid") from None
    if not (np.abs(weights) < _MAX_WEIGHT).all() or not (np.abs(biases) < _MAX_WEIGHT).all():
        raise RemoteError("its statistics of the features are invalid")
    return weights, biases
