"""``federate`` shares or names all that training changes in a module, and leaves caches and counters alone."""

import math
import warnings

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.common.errors import OperatorError, RemoteError
from appliance.simulation.jobs.kept_results import _state_dict as export
from appliance.site.declared_tensors import DeclaredTensors
from appliance.site.pytorch.averaged_masks import AVERAGED_MASK
from appliance.site.pytorch.script_module import LAZY_LAYER, UNSHARED_STATE
from appliance.site.pytorch.state_checks import CHANGED_TENSORS
from appliance.study_setup.exported_model import to_initial_model
from p2pfl_node import federate
from tests import torchscript
from tests.unit.site.two_site_study import TwoSiteStudy

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]

INPUTS = torch.linspace(-1, 2, 24).reshape(6, 4)


class Layer(nn.Linear):
    """A linear layer with a buffer ``state``, which ``update`` may change in each forward pass."""

    def __init__(self, state, update=None, *, persistent=True, is_used=True):
        super().__init__(4, 4)
        self.register_buffer("state", state, persistent=persistent)
        self.update = update
        self.is_used = is_used
        self.length = 0

    def forward(self, inputs):
        outputs = super().forward(inputs)
        if self.update:
            self.update(self, outputs.detach())
        if self.is_used:
            return outputs + self.state.flatten()[0].real.float().clamp(-1, 1)
        return outputs


class WithExtraState(nn.Linear):
    def __init__(self, change):
        super().__init__(4, 4)
        self.extra = {"threshold": 0.5, "steps": 0, "name": "first", "is_ready": False}
        self.change = change

    def forward(self, inputs):
        if self.training:
            self.extra[self.change] += 1
        return super().forward(inputs)

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state


def run(folder, build, *, before_step=None, after_step=None, other=lambda _: {}, fatal_epoch=None, **arguments):
    """Train three rounds, each on more rows than the one before, and return the model and the study."""
    with TwoSiteStudy(folder, [1, 2, 3], other).running() as study:
        for fatal in [fatal_epoch, None] if fatal_epoch else [None]:
            torch.manual_seed(0)
            model = build()
            loop = federate(
                model,
                lambda model=model: {"loss": model(INPUTS[:3]).square().mean().item()},
                train_samples=6,
                val_samples=3,
                epochs=3,
                **arguments,
                **study.arguments,
            )
            for epoch in loop:
                if epoch == fatal:
                    loop.close()
                    break
                if before_step:
                    before_step(model, epoch)
                step(model, INPUTS[: 4 + epoch])
                if after_step:
                    after_step(model, epoch)
    return model, study


def step(model, inputs):
    model.zero_grad()
    model(inputs).square().mean().backward()
    torch.optim.SGD(model.parameters(), lr=0.01).step()


def stops(folder, build, **arguments):
    with pytest.raises(OperatorError) as caught:
        run(folder, build, **arguments)
    return caught.value


def grow_table(layer, outputs):
    if len(outputs) > len(layer.state):
        layer.state = torch.arange(len(outputs)).cos()


def grow_causal_mask(layer, outputs):
    if len(outputs) > len(layer.state):
        layer.state = torch.full((len(outputs), len(outputs)), -math.inf).triu(1)


def rescale_frequencies(layer, outputs):
    if len(outputs) > layer.length:
        layer.length = len(outputs)
        layer.state = torch.full((2,), 0.7 / len(outputs))


def fill_table(layer, outputs):
    layer.state[: len(outputs)] = torch.arange(len(outputs)).cos()


def remember_outputs(layer, outputs):
    layer.state.copy_(outputs.mean(0))


def count(layer, _):
    layer.state += layer.training


def track_mean(layer, outputs):
    if layer.training:
        layer.state.lerp_(outputs.mean(0), 0.1)


def replace_mean(layer, outputs):
    if layer.training:
        layer.state = layer.state.lerp(outputs.mean(0), 0.1)


def track_maximum(layer, outputs):
    if layer.training:
        layer.state = layer.state.maximum(outputs.max())


HONEST = {
    "growing table": lambda: Layer(torch.ones(1), grow_table, persistent=False),
    "rescaled frequencies": lambda: Layer(torch.ones(2), rescale_frequencies, persistent=False),
    "table that is filled on demand": lambda: Layer(torch.zeros(9), fill_table, persistent=False),
    "scratch space": lambda: Layer(torch.zeros(4), remember_outputs, persistent=False),
    "mean for the log": lambda: Layer(torch.zeros(4), track_mean, persistent=False, is_used=False),
    "counter that is not persistent": lambda: Layer(torch.zeros(()), count, persistent=False),
    "counter": lambda: Layer(torch.tensor(0), count),
    "growing causal mask": lambda: Layer(torch.full((2, 2), -math.inf).triu(1), grow_causal_mask),
    "complex table": lambda: Layer(torch.ones(2, dtype=torch.complex64)),
    "constant mask": lambda: Layer(torch.eye(2)),
    "packed integers": lambda: Layer(torch.tensor([2**31 - 7], dtype=torch.int32)),
    "counter in the extra state": lambda: WithExtraState("steps"),
    "spectral norm": lambda: parametrizations.spectral_norm(nn.Linear(4, 4)),
    "TorchScript": lambda: torchscript.script(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))),
    "histogram observer": lambda: nn.Sequential(nn.Linear(4, 4), torch.ao.quantization.HistogramObserver(bins=8)),
    "batch norm": lambda: nn.BatchNorm1d(4),
}


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("name", HONEST)
def test_cache_counter_or_constant_raises_no_alarm(tmp_path, notices, name):
    _, study = run(tmp_path, HONEST[name])
    assert 3 in study.models
    assert not notices


@pytest.mark.parametrize("update", [track_mean, replace_mean])
def test_learned_buffer_that_is_not_persistent_stops_the_site(tmp_path, update):
    error = stops(tmp_path, lambda: Layer(torch.zeros(4), update, persistent=False))
    assert error.kind == UNSHARED_STATE


@pytest.mark.parametrize(
    ("build", "name"),
    [
        (lambda: Layer(torch.tensor(-math.inf), track_maximum), "state"),
        (lambda: WithExtraState("threshold"), "_extra_state"),
    ],
)
def test_unshared_state_stops_the_site_unless_it_is_local_and_then_survives_a_restart(tmp_path_factory, build, name):
    error = stops(tmp_path_factory.mktemp("a"), build)
    assert error.kind == UNSHARED_STATE
    assert f'local=["{name}"]' in error.remedy

    whole, _ = run(tmp_path_factory.mktemp("b"), build, local=[name])
    restarted, _ = run(tmp_path_factory.mktemp("c"), build, local=[name], fatal_epoch=2)
    assert repr(restarted.state_dict()) == repr(whole.state_dict())


def test_local_buffer_that_is_not_persistent_survives_a_restart(tmp_path_factory):
    def build():
        return Layer(torch.zeros(4), track_mean, persistent=False)

    whole, _ = run(tmp_path_factory.mktemp("a"), build, local=["state"])
    restarted, _ = run(tmp_path_factory.mktemp("b"), build, local=["state"], fatal_epoch=2)
    assert restarted.state.equal(whole.state)


def test_frozen_parameter_that_is_doubled_stops_the_site(tmp_path):
    def build():
        layer = nn.Linear(4, 512)
        layer.bias.requires_grad_(False)
        return layer

    assert stops(tmp_path, build, after_step=lambda model, _: model.bias.mul_(2)).kind == UNSHARED_STATE


def build_with_teacher():
    model = nn.Linear(4, 4)
    model.teacher = nn.Linear(4, 4).requires_grad_(False)
    return model


def follow_student(model, _):
    model.teacher.bias.lerp_(model.bias.detach(), 0.5)


def test_frozen_teacher_stops_the_site_unless_it_is_shared_and_then_is_averaged(tmp_path_factory):
    error = stops(tmp_path_factory.mktemp("a"), build_with_teacher, after_step=follow_student)
    assert 'shared=["teacher"]' in error.remedy

    def other(own):
        return {"teacher.bias": 8 - own["teacher.bias"]}

    folder = tmp_path_factory.mktemp("b")
    model, study = run(folder, build_with_teacher, after_step=follow_student, other=other, shared=["teacher"])
    torch.testing.assert_close(safetensors.torch.load(study.models[3])["teacher.bias"], torch.full((4,), 4.0))
    torch.testing.assert_close(model.teacher.bias.data, torch.full((4,), 4.0))
    assert not model.teacher.bias.requires_grad


def test_shared_layer_may_be_the_only_one_that_trains_once_it_is_unfrozen(tmp_path):
    def build():
        return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4).requires_grad_(False))

    def train_one_layer(model, epoch):
        model.requires_grad_(False)
        model[min(epoch, 1)].requires_grad_(True)

    _, study = run(tmp_path, build, before_step=train_one_layer, shared=["1"])
    first, second = (safetensors.torch.load(study.models[number])["1.bias"] for number in (1, 2))
    assert not first.equal(second)


def build_self_initializing(flag):
    """Return a layer whose first input sets a buffer and a parameter to the number of its rows."""

    def initialize(layer, outputs):
        if not layer.is_ready:
            layer.state = torch.tensor([len(outputs), 0.5])
            layer.gain.data.fill_(len(outputs))
            layer.is_ready = True if flag == "attribute" else torch.tensor(True)

    layer = Layer(torch.zeros(2), initialize)
    layer.gain = nn.Parameter(torch.zeros(()))
    if flag == "attribute":
        layer.is_ready = False
    else:
        layer.register_buffer("is_ready", torch.tensor(False), persistent=flag != "not persistent")
    return layer


@pytest.mark.parametrize("flag", ["buffer", "local", "not persistent", "attribute"])
def test_layer_initializes_itself_from_training_rows_and_not_from_validation_rows(tmp_path, flag):
    local = ["is_ready"] if flag == "local" else []
    _, study = run(tmp_path, lambda: build_self_initializing(flag), local=local)
    for number, rows in [(0, 0), (1, 4), (3, 4)]:
        model = safetensors.torch.load(study.models[number])
        assert (model["state"][0], model["gain"]) == (rows, rows)


def test_flag_that_a_restart_resets_stops_the_site_before_it_overwrites_a_learned_buffer(tmp_path):
    assert stops(tmp_path, lambda: build_self_initializing("attribute"), fatal_epoch=2).kind == UNSHARED_STATE


@pytest.mark.parametrize("local", [(), ["state"]])
def test_evaluation_leaves_its_writes_only_in_local_buffers(tmp_path, local):
    model, _ = run(tmp_path, lambda: Layer(torch.zeros(()), lambda layer, _: layer.state.add_(1)), local=local)
    assert (model.state > 3) == bool(local)


def test_parameter_that_deepspeed_has_partitioned_is_refused_before_the_loop():
    model = nn.Linear(4, 4)
    model.weight.data = torch.empty(0)
    model.weight.ds_id = 0
    with pytest.raises(OperatorError) as caught:
        federate(model, train_samples=6)
    assert "Site.work" in caught.value.remedy


def test_unseeded_teacher_is_named_with_its_remedy():
    def declare():
        return DeclaredTensors({"weight": torch.ones(1)}, (), {"teacher.weight": torch.randn(4)})

    initial = declare().initial_model({"weight": torch.ones(1).numpy()}, None)
    with pytest.raises(RemoteError, match=r"in teacher\b.*shared="):
        declare().check(initial)


def test_counter_in_the_extra_state_survives_a_restart(tmp_path):
    model, _ = run(tmp_path, lambda: WithExtraState("steps"), fatal_epoch=2)
    assert model.extra["steps"] == 3


def prepare_qat(backend=None):
    with warnings.catch_warnings(action="ignore"):  # torchao takes this API over
        from torch.ao import quantization  # noqa: PLC0415

        model = nn.Sequential(quantization.QuantStub(), nn.Linear(4, 4))
        model.qconfig = quantization.get_default_qat_qconfig(backend) if backend else quantization.default_qat_qconfig
        return quantization.prepare_qat(model)


def test_observers_that_begin_at_infinity_are_averaged_and_exported(tmp_path, notices):
    maximum = "0.activation_post_process.activation_post_process.max_val"
    model, study = run(tmp_path, prepare_qat, other=lambda _: {maximum: torch.tensor(9.0)}, fatal_epoch=2)
    assert notices == {"nothing-kept"}

    alone = prepare_qat()
    alone(INPUTS[:4])
    assert safetensors.torch.load(study.models[1])[maximum] == (alone.state_dict()[maximum] + 9) / 2

    alone.load_state_dict(safetensors.torch.load(export(study.models[3])))
    torch.testing.assert_close(alone.state_dict(), model.state_dict(), rtol=0, atol=0)


def build_range(update=None):
    layer = Layer(torch.full((2,), math.inf), update)
    layer.register_buffer("maximum", torch.full((2,), -math.inf))
    return layer


def test_range_that_stays_empty_keeps_its_infinities_also_in_the_export(tmp_path):
    model, study = run(tmp_path, build_range)
    for state in (model.state_dict(), safetensors.torch.load(export(study.models[3]))):
        assert state["state"].isposinf().all()
        assert state["maximum"].isneginf().all()


def test_export_with_an_empty_range_becomes_a_finite_initial_model(tmp_path):
    _, study = run(tmp_path, build_range)
    metadata = ScriptMetadata(ranges=(("state", "maximum"),)).encode()
    exported = safetensors.torch.save(safetensors.torch.load(export(study.models[3])), metadata)
    initial = to_initial_model(exported, keeps_added_tensors=True)
    torch.testing.assert_close(safetensors.torch.load(bytes(initial[:])), safetensors.torch.load(study.models[3]))


def test_range_that_is_set_in_part_stops_the_site(tmp_path):
    error = stops(tmp_path, lambda: build_range(lambda layer, _: layer.state[0].fill_(1)))
    assert error.kind == UNSHARED_STATE


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("build", "kind"), [(lambda: nn.LazyLinear(2), LAZY_LAYER), (lambda: prepare_qat("x86"), CHANGED_TENSORS)]
)
def test_layer_that_its_first_input_shapes_needs_one_forward_pass(tmp_path_factory, build, kind):
    def build_and_call():
        model = build()
        model(torch.randn(2, 4))
        return model

    assert stops(tmp_path_factory.mktemp("a"), build).kind == kind
    model, study = run(tmp_path_factory.mktemp("b"), build_and_call)
    assert study.final.keys() == model.state_dict().keys()


@pytest.mark.parametrize(
    "change",
    [
        lambda model, _: prune.identity(model, "weight"),
        lambda model, _: model.register_parameter("gain", nn.Parameter(torch.ones(1))),
        lambda model, _: model.register_buffer("mean", torch.ones(1)),
        lambda model, _: model.register_parameter("bias", None),
    ],
)
def test_tensor_that_appears_or_vanishes_stops_the_site(tmp_path, change):
    assert stops(tmp_path, lambda: nn.Linear(4, 4), after_step=change).kind == CHANGED_TENSORS


def set_mask(model, epoch):
    if epoch == 0:
        model.state.copy_(torch.tensor([1, 1, 0, 0]))


@pytest.mark.parametrize("fatal_epoch", [None, 1])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bool, torch.uint8])
def test_mask_that_differs_between_sites_stops_the_site(tmp_path, dtype, fatal_epoch):
    def build():
        return Layer(torch.tensor([1, 0, 1, 0], dtype=dtype))

    other = {"state": torch.tensor([1.0, 0, 0, 1])}
    error = stops(tmp_path, build, after_step=set_mask, other=lambda _: other, fatal_epoch=fatal_epoch)
    assert error.kind == AVERAGED_MASK


@pytest.mark.parametrize("local", [(), ["weight_mask"]])
def test_mask_that_is_equal_at_all_sites_or_local_stays_a_mask(tmp_path, local):
    def prune_half(model, _):
        prune.l1_unstructured(model, "weight", 0.5, importance_scores=model.weight_orig)

    model, _ = run(tmp_path, lambda: prune.identity(nn.Linear(4, 4), "weight"), before_step=prune_half, local=local)
    assert sorted(model.weight_mask.flatten().tolist()) == [0] * 14 + [1] * 2


def test_frozen_layer_that_casts_itself_raises_no_alarm(tmp_path):
    def build():
        layer = Layer(torch.zeros(1), lambda layer, _: layer.training and layer.table.bfloat16())
        layer.table = nn.Embedding(2, 2).requires_grad_(False)
        return layer

    _, study = run(tmp_path, build)
    assert 3 in study.models
