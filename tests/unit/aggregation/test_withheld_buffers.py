"""The first round gives a model the buffers that it has withheld, as if they had been in it."""

import numpy as np
import pytest

from appliance.aggregation.counts import Counts
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import network_arrays, read_metadata, serialize_arrays, with_metadata
from appliance.aggregation.withheld_buffers import WITHHELD_BUFFERS, find_withheld, require_buffers
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.federation.secagg.encoding import LocalResult
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.settings import Aggregation, Delivery, Privacy
from appliance.protocol.study import InitialModel, Study
from appliance.simulation.sealed_round import SealedRound
from appliance.simulation.secure_sum import SimulatedSum, SiteBehavior
from appliance.site.program_model import ProgramModel

SAMPLES = (101, 37, 503, 211, 59, 307, 83)
CONSTANTS = {
    "mask": np.tril(np.ones((70, 70), np.float32)),
    "deviations": np.array([0.003, 2500.7, -1.3], np.float32),
    "indexes": np.array([3, 2**24 - 1]),
}
FIRST = {"weight": np.ones(3, np.float32), "variance": np.array([0.5, 40], np.float32), **CONSTANTS}
STUDIES = {
    "sum": {},
    "compressed sum": {"delivery": Delivery(compression="int8")},
    "server optimizer": {"aggregation": Aggregation(strategy="fedadam")},
    "norm limit": {"aggregation": Aggregation(norm_limit=True, attackers=1)},
    "sealed": {"privacy": Privacy(exchange="sealed")},
    "compressed sealed": {"privacy": Privacy(exchange="sealed"), "delivery": Delivery(compression="int8")},
    "clipping": {"privacy": Privacy(exchange="sealed"), "aggregation": Aggregation(strategy="norm-clipping")},
}


def build(weights=FIRST, *, is_script=True):
    metadata = ScriptMetadata().encode() if is_script else {}
    return ProgramModel(weights, statistics=["variance", *CONSTANTS], frozen={}, metadata=metadata)


def aggregate(study, base):
    initial = InitialModel(digest=compute_digest(base))
    plan = RoundPlan(study=study, initial=initial, head=None, round=1)
    results = {}
    for number, samples in enumerate(SAMPLES):
        trained = {name: np.asarray(values) for name, values in build().weights(base).items()}
        trained["weight"] = trained["weight"] + 3**number / 100
        trained["variance"] = trained["variance"] + 30**number / 1e6
        statistics = Counts.empty_for(initial).encode()
        results[f"site{number}"] = LocalResult(serialize_arrays(trained), samples, statistics)

    if plan.uses_secagg:
        return SimulatedSum(plan, base, results).decode(SiteBehavior()).model
    round_ = SealedRound(plan, base, {})
    for site, result in results.items():
        round_.add(site, result)
    model, _ = round_.finish()
    return model


@pytest.mark.parametrize("case", STUDIES)
def test_first_round_gives_exact_constants_and_the_mean_of_trained_statistics(case):
    study = Study("s", **{"privacy": Privacy(exchange="sum", site_metrics="shared"), **STUDIES[case]})
    base = build().initial_model(b"")
    assert find_withheld(base) == ["variance", *CONSTANTS]

    model = aggregate(study, base)

    arrays = network_arrays(model)
    assert not find_withheld(model)
    for name, values in CONSTANTS.items():
        np.testing.assert_array_equal(arrays[name], values)
    if case != "clipping":
        change = np.average([30**number / 1e6 for number in range(len(SAMPLES))], weights=SAMPLES)
        np.testing.assert_allclose(arrays["variance"], FIRST["variance"] + change, rtol=1e-6)


def test_withheld_buffers_do_not_keep_an_update_from_being_clipped():
    study = Study("s", **STUDIES["clipping"])
    weight = network_arrays(aggregate(study, build().initial_model(b"")))["weight"]
    assert weight.max() <= 1 + 3**3 / 100


def test_model_after_a_statistics_round_still_has_no_values_and_is_refused():
    base = build().initial_model(b"")
    model = b"".join(with_metadata(base, {**read_metadata(base), "most_samples": "5"}))

    assert not any(network_arrays(model)[name].any() for name in ["variance", *CONSTANTS])
    for use in (require_buffers, build(is_script=False).initial_model):
        with pytest.raises(OperatorError) as raised:
            use(model)
        assert raised.value.kind == WITHHELD_BUFFERS


def test_script_that_continues_an_untrained_model_withholds_its_buffers_too():
    model = build().initial_model(build().initial_model(b""))
    assert find_withheld(model) == ["variance", *CONSTANTS]


def test_program_without_initial_weights_gets_an_error_instead_of_placeholders():
    with pytest.raises(OperatorError):
        ProgramModel().weights(build().initial_model(b""))


def test_buffers_of_a_given_or_stored_model_replace_the_sites_own():
    stored = build(is_script=False).initial_model(b"")
    other = build(FIRST | {"variance": np.array([7, 8], np.float32)})

    for model in (stored, other.initial_model(stored)):
        assert other.weights(model)["variance"].tolist() == [0.5, 40]
