"""A program's declared tensors, against the models of studies that other programs have started."""

import numpy as np
import pytest

from appliance.common.errors import OperatorError
from appliance.site.payloads import encode_weights
from appliance.site.program_model import ProgramModel

STUDY = {"aggregation": {"strategy": "fedavgm"}}


def encoded(weights):
    return bytes(encode_weights(weights))


def network():
    return {"backbone": np.full(2, 10.0), "head": np.zeros(2)}


def test_program_gets_its_own_frozen_weights_back_after_a_follow_up_study():
    own = network()
    program = ProgramModel(own, (), {"backbone": own["backbone"]})
    follow_up = program.initial_model(encoded({"backbone": np.full(2, 12.0), "head": np.ones(2)}))
    for model, expected in ((follow_up, 12), (program.initial_model(b""), 10), (follow_up, 12)):
        assert program.check(model, STUDY) == []
        for name, values in program.weights(model).items():
            own[name][:] = np.asarray(values)
        assert own["backbone"].tolist() == [expected] * 2
        assert [*program.weights(model)] == ["backbone", "head"]


def test_layer_that_only_one_of_two_sites_freezes_is_refused():
    trains, freezes = ProgramModel(network()), ProgramModel(network(), frozen={"backbone": network()["backbone"]})
    with pytest.raises(OperatorError, match="backbone"):
        freezes.check(trains.initial_model(b""), STUDY)
    with pytest.raises(OperatorError, match="backbone"):
        trains.check(freezes.initial_model(encoded({"backbone": np.ones(2), "head": np.ones(2)})), STUDY)


@pytest.mark.parametrize(
    "model",
    [ProgramModel(network(), ()).initial_model(b""), encoded(network())],
    ids=["other roles", "no roles"],
)
def test_statistic_that_the_study_does_not_know_gives_a_warning(model):
    [warning] = ProgramModel(network(), ["head"]).check(model, STUDY)
    assert "head" in warning


def test_prefix_of_the_optimizers_state_is_refused_by_name():
    with pytest.raises(OperatorError, match=r"aggregation\.bias"):
        ProgramModel({"aggregation.bias": np.zeros(2)})
