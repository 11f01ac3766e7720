"""Aggregation follows the roles that a model describes, whatever its tensors' names and order."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from appliance.aggregation.counts import Counts
from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.model_description import DESCRIPTION_KEY, read_description, read_layout_with_roles
from appliance.aggregation.serialization import parse_model, read_metadata, read_network_layout, serialize_arrays
from appliance.aggregation.strategies.factory import create_study_strategy, update_layout
from appliance.common.errors import RemoteError
from appliance.common.ids import compute_digest
from appliance.federation.sealed.compression import encode, parse_encoded
from appliance.federation.secagg.encoding import LocalResult
from appliance.protocol.settings import Aggregation, Privacy
from appliance.protocol.strategies import SERVER_OPTIMIZERS, STRATEGIES
from appliance.protocol.study import InitialModel, Study
from appliance.simulation.log import SimulatedLog
from appliance.simulation.secure_sum import SimulatedSum, SiteBehavior
from appliance.site.program_model import ProgramModel

PYTORCH = ("fc.weight", "fc.bias", "bn.running_var", "bn.num_batches_tracked")
INDEXED = ("0", "1", "2", "3")
MISLEADING = ("a.num_batches_tracked", "a.running_var", "weight", "bias")
FIRST = (np.zeros(4), np.zeros(4), np.ones(4), np.zeros((), np.int64))
CASES = [(name, "sealed") for name in STRATEGIES]
CASES += [(name, "sum") for name, spec in STRATEGIES.items() if not spec.is_robust]


def train(names, step, strategy, exchange, *, sites=3, rounds=2, order=range(4)):
    """Return the weight, the bias, the variance and the counter after some rounds of ``step(site, round, tensors)``."""
    model = ProgramModel({names[index]: FIRST[index] for index in order}, [names[2]]).initial_model(b"")
    privacy = Privacy("sum", site_metrics="shared") if exchange == "sum" else Privacy("sealed")
    attackers = (sites - 3) // 2 if strategy == "krum" else 1
    study = Study("s", aggregation=Aggregation(strategy, attackers=attackers, norm_limit=True), privacy=privacy)
    members = [f"site{number}" for number in range(sites)]
    plan = SimulatedLog(study, InitialModel(compute_digest(model)), model, members).plan
    for round_ in range(rounds):
        base = parse_model(model, read_network_layout(model))
        trained = (step(site, round_, [base[name] for name in names]) for site in range(sites))
        updates = [{name: np.asarray(each, "f4") for name, each in zip(names, row, strict=True)} for row in trained]
        if exchange == "sum":
            statistics = Counts.empty_for(plan.initial).encode()
            results = [LocalResult(serialize_arrays(each), 100, statistics) for each in updates]
            summed = SimulatedSum(replace(plan, kind="train"), model, dict(zip(members, results, strict=True)))
            model = summed.decode(SiteBehavior()).model
        else:
            aggregator = create_study_strategy(study, update_layout(study, model), lambda base=model: base)
            for update in updates:
                aggregator.add(flatten_arrays(update), 100)
            model = serialize_arrays(aggregator.result(), read_metadata(model))
    return [parse_model(model, read_network_layout(model))[name].tolist() for name in names]


@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@pytest.mark.parametrize("strategy", SERVER_OPTIMIZERS)
@pytest.mark.parametrize("names", [PYTORCH, INDEXED, MISLEADING])
def test_server_optimizer_steps_only_parameters(names, strategy, exchange):
    def step(site, round_, old):
        return old[0] + 0.1, old[1], np.full(4, 0.2), old[3] + 500

    weight, _, variance, counter = train(names, step, strategy, exchange)
    assert (variance, counter) == (pytest.approx([0.2] * 4), 1000)
    assert weight[0] != pytest.approx(0.2, abs=0.01)


@pytest.mark.parametrize(("strategy", "exchange"), [("mean", "sum"), ("norm-clipping", "sealed")])
@pytest.mark.parametrize("names", [PYTORCH, INDEXED, MISLEADING])
def test_counter_does_not_hide_a_long_update(names, strategy, exchange):
    def step(site, round_, old):
        return old[0] + (90 if site == 2 else 0.1), old[1], old[2], old[3] + 500

    weight, _, _, counter = train(names, step, strategy, exchange, rounds=1)
    assert (weight[0], counter) == (pytest.approx(0.1, abs=0.01), 500)


@pytest.mark.parametrize("strategy", ["krum", "norm-clipping"])
def test_robust_strategy_ignores_an_attackers_counter(strategy):
    def step(site, round_, old):
        return old[0] + 0.1, old[1], old[2], 1e30 if site == 0 else 500

    assert train(INDEXED, step, strategy, "sealed", sites=5, rounds=1)[3] == 500


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "exchange"), CASES)
@settings(max_examples=15)
@given(
    names=st.lists(
        st.sampled_from([*PYTORCH, *MISLEADING]) | st.text('0aZ._é"', min_size=1), min_size=4, max_size=4, unique=True
    ),
    order=st.permutations(range(4)),
    sites=st.sampled_from([3, 5]),
    seed=st.integers(0, 1000),
)
def test_renaming_or_reordering_tensors_changes_no_result(strategy, exchange, names, order, sites, seed):
    def step(site, round_, old):
        random = np.random.default_rng([seed, site, round_])
        scale = 50 if site == 0 else 0.1
        weight, bias = (each + random.normal(0, scale, 4) for each in old[:2])
        return weight, bias, random.uniform(0.1, 2, 4), old[3] + random.integers(100, 900)

    renamed = train(names, step, strategy, exchange, sites=sites, order=order)
    assert renamed == train(PYTORCH, step, strategy, exchange, sites=sites)


@pytest.mark.parametrize(
    "tensors",
    [
        "[]",
        '[["w","float32","parameter"],["w","float32","counter"]]',
        '[["other","float32","parameter"]]',
        '[["w","float32","unknown role"]]',
        '[["w","no dtype!","parameter"]]',
        "[" * 100_000,
    ],
    ids=range(6),
)
def test_description_that_does_not_match_the_model_is_rejected(tensors):
    metadata = {DESCRIPTION_KEY: f'{{"format":"p2pfl-node 1","tensors":{tensors}}}'}
    with pytest.raises(RemoteError):
        read_layout_with_roles(serialize_arrays({"w": np.zeros(2, "f4")}, metadata))


def test_other_programs_metadata_is_no_description():
    assert read_description(serialize_arrays({"w": np.zeros(2, "f4")}, {DESCRIPTION_KEY: "1"})) is None


@pytest.mark.release
def test_description_of_many_tensors_fits_in_a_header():
    model = ProgramModel({str(index): np.zeros(()) for index in range(20_000)}).initial_model(b"")
    assert len(parse_model(model, read_network_layout(model))) == 20_000


@pytest.mark.parametrize("encoding", ["int8", "float16"])
def test_compression_never_makes_a_variance_negative(encoding):
    random, residual = np.random.default_rng(0), None
    base = {"1": np.ones(500, "f4")}
    base["1"][:100] = 10 ** random.uniform(-11, -7, 100)
    layout = read_layout_with_roles(ProgramModel(base, ["1"]).initial_model(b""))
    variances = {"1": (10 ** random.uniform(-6, 2, 500)).astype("f4")}
    variances["1"][:100] = 0
    for _ in range(5):
        content, residual = encode(variances, base, layout, encoding, residual)
        base = {"1": parse_encoded(content, layout, encoding).decode(base)["1"][0:500]}
        assert base["1"].min() >= 0
    assert base["1"] == pytest.approx(variances["1"], abs=0.5)
