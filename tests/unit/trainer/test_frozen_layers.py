"""Sites compare their frozen weights, and a follow-up study can freeze or unfreeze layers."""

from threading import Event

import pytest
import safetensors.torch
import torch
from torch import nn

from appliance.aggregation.model_description import read_description
from appliance.aggregation.serialization import read_metadata, with_metadata
from appliance.common.errors import OperatorError, RemoteError
from appliance.protocol.settings import Training
from appliance.protocol.study import Study
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.local_layer_store import LocalLayerStore
from p2pfl_node import Samples, Task


class Layers(Task):
    """Three pretrained layers, of which the first ``frozen`` are not trained."""

    name = "layers"
    classes = 4

    def __init__(self, frozen, revision=0, dtype=torch.float32):
        rows = torch.randn(120, 8, generator=torch.Generator().manual_seed(1))
        labels = rows[:, :4].argmax(1)
        super().__init__(Samples(rows[:80], labels[:80]), Samples(rows[80:], labels[80:]))
        self._frozen, self._revision, self._dtype = frozen, revision, dtype

    def inputs(self, features):
        return features.to(self._dtype)

    def network(self):
        torch.manual_seed(self._revision)
        network = nn.Sequential(*(nn.Linear(8, size, bias=False) for size in (8, 8, 4))).to(self._dtype)
        network[: self._frozen].requires_grad_(False)
        return network


def trainer(frozen, **options):
    return Trainer(Training(epochs=1, learning_rate=0.03), Layers(frozen, **options))


def trained(site, base):
    """Return the next global model, if this site is the only one."""
    return b"".join(with_metadata(site.train(base, round=1, stop=Event()).weights, read_metadata(base)))


def first_study(frozen):
    site = trainer(frozen)
    return trained(site, site.initial_model())


def test_model_describes_the_order_dtypes_and_roles_of_a_tasks_tensors():
    class WithBuffers(Layers):
        def network(self):
            network = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(10)), nn.BatchNorm1d(8)).double()
            network.register_buffer("codebook", torch.zeros(2, dtype=torch.bfloat16))
            network.register_parameter("running_var", nn.Parameter(torch.zeros(2)))
            return network

    description = read_description(Trainer(Training(), WithBuffers(0)).initial_model())
    assert [(each.name, each.dtype, each.role) for each in description.tensors] == [
        ("running_var", "float32", "parameter"),
        ("codebook", "bfloat16", "statistic"),
        *((f"{index}.weight", "float64", "parameter") for index in range(11)),
        ("10.bias", "float64", "parameter"),
        ("10.running_mean", "float64", "statistic"),
        ("10.running_var", "float64", "statistic"),
    ]
    assert description.frozen == ""


def test_site_with_other_frozen_weights_neither_trains_nor_evaluates():
    model = trainer(1).initial_model()
    assert trainer(1, dtype=torch.float64).train(model, round=1, stop=Event())
    with pytest.raises(RemoteError, match="frozen"):
        trainer(1, revision=1).train(model, round=1, stop=Event())
    with pytest.raises(RemoteError, match="frozen"):
        trainer(1, revision=1).evaluate_shared(model)


def test_stored_model_without_a_description_still_trains():
    model = b"".join(with_metadata(trainer(1).initial_model(), {}))
    assert trainer(1).train(model, round=1, stop=Event())
    assert read_description(trainer(1).initial_model(model)).frozen


@pytest.mark.parametrize("after", range(3))
@pytest.mark.parametrize("before", range(3))
def test_follow_up_starts_from_the_same_network_and_trains_only_its_own_layers(before, after):
    origin = first_study(before)
    initial, other_site = trainer(after).initial_model(origin), trainer(after)
    assert other_site.evaluate(initial) == trainer(before).evaluate(origin)
    start, end = safetensors.torch.load(initial), safetensors.torch.load(trained(other_site, initial))
    assert sorted(end) == [f"{index}.weight" for index in range(min(before, after), 3)]
    assert {name for name in end if not end[name].equal(start[name])} == {f"{i}.weight" for i in range(after, 3)}


def test_layer_stays_trained_through_a_chain_of_studies():
    model, frozen = first_study(1), 1
    for next_frozen in (2, 2, 0, 1):
        initial = trainer(next_frozen).initial_model(model)
        assert trainer(next_frozen).evaluate(initial) == trainer(frozen).evaluate(model)
        model, frozen = trained(trainer(next_frozen), initial), next_frozen


@pytest.mark.parametrize("after", range(3))
def test_follow_up_on_other_pretrained_weights_is_refused(after):
    with pytest.raises(OperatorError, match="frozen"):
        trainer(after, revision=1).initial_model(first_study(1))


def test_unfreezing_is_refused_if_the_frozen_weights_are_not_recorded():
    with pytest.raises(OperatorError, match=r"0\.weight"):
        trainer(0).initial_model(b"".join(with_metadata(first_study(1), {})))


def test_frozen_layers_that_equal_the_tasks_own_are_not_sent():
    pretrained = safetensors.torch.save(Layers(0).network().state_dict())
    assert [*safetensors.torch.load(trainer(2).initial_model(pretrained))] == ["2.weight"]


def test_local_model_gets_the_tasks_own_frozen_layers_back():
    site = trainer(2)
    local = site.initial_model()
    expected = site.evaluate(local)
    assert site.evaluate(trainer(2).initial_model(first_study(0))) != expected
    assert site.evaluate(local) == expected
    assert [*safetensors.torch.load(site.network.to_bytes())] == ["2.weight"]


def test_parameter_that_the_study_calls_a_counter_is_refused():
    site = trainer(0)
    with pytest.raises(RemoteError, match="counter"):
        site.evaluate(site.initial_model().replace(b'parameter\\"', b'counter\\"  ', 1))


def test_parameter_with_the_name_of_a_variance_may_be_negative():
    class LogVariance(Layers):
        def network(self):
            network = super().network()
            network.log_running_var = nn.Parameter(torch.tensor(-3.0))
            return network

    site = Trainer(Training(), LogVariance(0))
    assert site.network.load(site.initial_model()).log_running_var.item() == -3


@pytest.mark.parametrize(("before", "after"), [(1, 0), (0, 1)])
def test_follow_up_continues_from_the_sites_local_layers(tmp_path, before, after):
    def site(frozen, study):
        task = Layers(frozen)
        task.local_layers = ("2",)
        return Trainer(Training(epochs=1, learning_rate=0.03), task, layer_store=LocalLayerStore(tmp_path, study))

    first = site(before, Study("first"))
    origin = trained(first, first.initial_model())
    expected = first.evaluate_shared(origin).metrics()
    second = site(after, Study("second", initial="study:first"))
    assert second.evaluate_shared(second.initial_model(origin)).metrics() == expected is not None
