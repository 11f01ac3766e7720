"""The last layer from summed statistics, beside the same method in dense NumPy."""

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.aggregation.lda import discriminant
from appliance.aggregation.lda.linear_algebra import multiply, solve
from appliance.aggregation.lda.queries import MAX_ACTIVE_PERSONS, QUERY_KEY, SITE_SIZES, Query, read_query
from appliance.aggregation.lda.steps import first_query, next_model
from appliance.aggregation.model_description import Description, TensorDescription
from appliance.aggregation.serialization import network_arrays, read_metadata, serialize_arrays
from appliance.common.errors import RemoteError
from appliance.protocol.settings import IMAGE_TASK, Privacy, TaskSettings
from appliance.protocol.study import Study

STUDY = Study(name="s", task=TaskSettings(IMAGE_TASK, options={"last_layer": "lda"}))
CLASSES = 4


def model_of(features, metadata=None):
    arrays = {"fc.weight": np.ones((CLASSES, features), np.float32), "fc.bias": np.ones(CLASSES, np.float32)}
    description = Description(tuple(TensorDescription(name, "float32", "parameter") for name in arrays))
    return serialize_arrays(arrays, {**description.to_metadata(), **(metadata or {})})


def sample(features, labels):
    rng = np.random.default_rng(0)
    means = rng.normal(size=(CLASSES, features))
    mixing = rng.normal(size=(features, features)) / np.arange(1, features + 1)[:, None]
    return 5 + means[labels] + rng.normal(size=(len(labels), features)) @ mixing


def totals_of(query, rows, labels):
    is_member = np.eye(CLASSES)[labels]
    common = query.without_rare(rows)
    projected = common if query.has_whole_covariance else common @ query.projection()
    totals = {"counts": is_member.sum(0), "sums": is_member.T @ rows, "squares": np.square(rows).sum(0)}
    totals["products"] = common.T @ projected
    return {name: values.astype(np.float32).astype(np.float64) for name, values in totals.items()}


def moments_query(features, directions):
    return replace(first_query(model_of(features)), step="moments", directions=directions)


def test_linear_algebra_agrees_with_numpy():
    left, right = np.random.default_rng(0).normal(size=(2, 70, 90))
    matrix = left @ left.T
    np.testing.assert_allclose(multiply(left, right.T), left @ right.T, atol=1e-10)
    np.testing.assert_allclose(solve(matrix, right), np.linalg.solve(matrix, right), atol=1e-10)
    with pytest.raises(ValueError, match="positive definite"):
        solve(-matrix, right)


@pytest.mark.parametrize("directions", [0, 12, 40])
def test_layer_is_that_of_the_pooled_rows(directions):
    labels = np.arange(300) % 7 % CLASSES
    rows = sample(40, labels)
    query = moments_query(40, directions)
    weights, biases = discriminant.fit(query, totals_of(query, rows, labels))

    means = np.stack([rows[labels == label].mean(0) for label in range(CLASSES)])
    residuals = rows - means[labels]
    covariance = residuals.T @ residuals / (len(rows) - CLASSES)
    products = covariance @ (np.eye(40) if directions == 40 else query.projection())
    core = products if directions == 40 else query.projection().T @ products
    estimate = products @ np.linalg.solve(core, products.T)
    np.fill_diagonal(estimate, covariance.diagonal())
    shrunk = 0.9 * estimate + 0.1 * covariance.diagonal().mean() * np.eye(40)
    expected_weights = np.linalg.solve(shrunk, means.T)
    expected = rows @ expected_weights - (means.T * expected_weights).sum(0) / 2 + np.log(np.bincount(labels))

    expected -= expected.mean(1, keepdims=True)
    np.testing.assert_allclose(rows @ weights.T + biases, expected, atol=0.01 * np.abs(expected).max())


def test_absent_class_is_never_predicted():
    labels = np.arange(90) % 3
    rows = sample(16, labels)
    query = moments_query(16, 8)
    weights, biases = discriminant.fit(query, totals_of(query, rows, labels))

    assert ((rows @ weights.T + biases).argmax(1) == labels).all()
    others = np.random.default_rng(1).normal(5, 3, size=(1000, 16))
    assert 3 not in (others @ weights.T + biases).argmax(1)


@pytest.mark.parametrize(
    ("features", "sizes", "privacy", "directions"),
    [
        (512, [256, 128, 128], Privacy("sealed"), 32),
        (512, [256, 128, 128], Privacy("sealed", colluding=2), 16),
        (512, [256, 128, 128], Privacy("sealed", trusted_sites=True), 64),
        (512, [65536, 12, 12], Privacy("sealed"), 3),  # the large site could subtract its own images
        (512, [1024, 1024, 768], Privacy("sealed"), 224),
        (512, [1024, 1024, 1024], Privacy("sealed"), 512),
        (2048, [4096] * 3, Privacy("sealed"), 2048),
        (4096, [65536] * 3, Privacy("sealed"), 1024),
    ],
)
def test_counts_limit_the_covariance(features, sizes, privacy, directions):
    base = model_of(features)
    active = np.full(features, 3.0 * MAX_ACTIVE_PERSONS)
    active[[3, 7]] = 49, 0
    totals = {"active": active, "sizes": np.array([sizes.count(size) * 0.999999 for size in SITE_SIZES])}

    model = b"".join(next_model(base, first_query(base), totals, privacy))
    query = read_query(STUDY, model)
    assert (query.step, query.directions, query.rare) == ("moments", directions, (3, 7))


def test_feature_needs_ten_persons_outside_any_one_site():
    base = model_of(3)
    totals = {"active": MAX_ACTIVE_PERSONS + np.array([1, 9, 10]), "sizes": np.zeros(len(SITE_SIZES))}
    model = b"".join(next_model(base, first_query(base), totals, Privacy("sealed")))
    assert read_query(STUDY, model).rare == (0, 1)


def test_directions_of_a_smaller_sum_are_among_those_of_a_larger_one():
    assert np.array_equal(moments_query(64, 8).projection(), moments_query(64, 20).projection()[:, :8])


def test_last_step_divides_the_layer_by_the_best_temperature_and_ends_the_queries():
    query = replace(first_query(model_of(8)), step="losses")
    losses = np.abs(np.arange(16.0) - 4)
    model = b"".join(next_model(model_of(8, query.to_metadata()), query, {"losses": losses}, Privacy("sealed")))

    assert all((values == 0.25).all() for values in network_arrays(model).values())
    assert QUERY_KEY not in read_metadata(model)


@pytest.mark.parametrize("defect", ["one class", "no features", "impossible products"])
def test_totals_that_give_no_layer_are_rejected(defect):
    labels = np.arange(90) % (1 if defect == "one class" else 3)
    query = moments_query(16, 16)
    totals = totals_of(query, sample(16, labels) * (defect != "no features"), labels)
    if defect == "impossible products":
        totals["products"] *= 100
    with pytest.raises(RemoteError):
        next_model(model_of(16), query, totals, Privacy("sealed"))


def test_only_a_study_with_the_key_has_queries():
    model = model_of(8, Query("moments", "fc.weight", "fc.bias", CLASSES, 8).to_metadata())
    assert read_query(STUDY, model) is not None
    assert read_query(Study(name="s"), model) is None
    assert read_query(replace(STUDY, initial="study:earlier"), model) is None
