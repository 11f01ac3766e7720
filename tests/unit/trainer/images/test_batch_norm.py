"""``task.options.batch_norm``, and when ``study new`` writes it."""

import io
from pathlib import Path
from threading import Event

import joblib
import pytest
import safetensors.torch
import torch
from msgspec.structs import replace
from torch import nn

from appliance.common.errors import OperatorError
from appliance.drafting.from_images import ImageChoices, draft_from_images
from appliance.drafting.study_text import Target
from appliance.protocol.settings import Data, Machine, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.study_file import load_study
from appliance.task_types.image_options import ImageOptions, has_batch_norm
from appliance.task_types.registry import task_type
from appliance.trainer.export.program import export_program
from appliance.trainer.images.network import build_network
from appliance.trainer.process.study_session import create_trainer
from appliance.trainer.vision import declare_operators
from tests.unit.trainer.images.samples import write_classes

declare_operators()
from torchvision import models  # noqa: E402 - after declare_operators

pytestmark = pytest.mark.slow
CLASSES = ("cat", "dog")
SMALL = "shufflenet_v2_x0_5"
WEIGHTS = Path("weights.safetensors")
OTHER_FAMILIES = {
    "densenet121": 32,
    "efficientnet_b0": 32,
    "efficientnet_v2_s": 32,
    "googlenet": 32,
    "inception_v3": 75,
    "maxvit_t": 224,
    "mobilenet_v2": 32,
    "regnet_y_400mf": 32,
    "resnet18": 32,
    SMALL: 32,
    "vgg11_bn": 32,
}


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    network = build_network(ImageOptions(CLASSES, SMALL), None)
    network(torch.randn(4, 3, 32, 32))
    safetensors.torch.save_file(network.state_dict(), WEIGHTS)
    return Data("images", write_classes(tmp_path / "images", CLASSES))


def draft(data, architecture=SMALL, **choices):
    choices = ImageChoices(architecture=architecture, size=32, **choices)
    text = draft_from_images("s", [data], choices, Path(), Target("images")).text
    Path("s.toml").write_text(text.replace("epochs = 10", "epochs = 2"))
    return load_study(Path("s.toml"))


def trainer_of(study, data):
    return create_trainer(study, {"images": data}, Machine(), Path("state"), Path())


def statistics_of(model):
    tensors = safetensors.torch.load(model)
    return torch.cat([tensors[name] for name in sorted(tensors) if ".running_" in name])


def batch_norm_layers(network):
    return [layer for layer in network.modules() if isinstance(layer, nn.modules.batchnorm._BatchNorm)]


@pytest.mark.parametrize(
    ("choices", "mode", "learning_rate"),
    [
        ({}, "adaptive", 0.001),
        ({"weights": WEIGHTS}, "frozen", 0.0001),
        ({"weights": WEIGHTS, "freeze": True}, "frozen", 0.01),
        ({"weights": WEIGHTS, "freeze": True, "architecture": "squeezenet1_1"}, None, 0.001),
    ],
)
def test_draft_has_the_mode_only_where_it_applies(data, choices, mode, learning_rate):
    study = draft(data, **choices)
    assert study.task.options.get("batch_norm") == mode
    assert study.training.learning_rate == learning_rate


def test_frozen_mode_needs_weights_or_an_initial_model(data):
    study = draft(data)
    study.task.options["batch_norm"] = "frozen"
    task_type(study.task).validate(replace(study, initial="study:earlier"))
    with pytest.raises(OperatorError, match=r"task\.options\.batch_norm"):
        task_type(study.task).validate(study)


def test_private_draft_trains_a_pretrained_network_and_keeps_its_statistics(data):
    study = draft(data, weights=WEIGHTS, epsilon=8.0)
    assert study.privacy.epsilon == 8
    assert study.task.options["freeze"]

    trainer = trainer_of(study, data)
    base = trainer.initial_model()
    model = trainer.train(base, round=1, stop=Event()).weights
    assert 0 < trainer.epsilon <= 8
    assert statistics_of(model).equal(statistics_of(base))
    assert not safetensors.torch.load(model)["fc.weight"].equal(safetensors.torch.load(base)["fc.weight"])


@pytest.mark.parametrize(
    ("choices", "remedy"),
    [
        ({}, "--weights"),
        ({"weights": WEIGHTS, "group": "[0-9]+"}, "--group"),
        ({"weights": WEIGHTS, "compute_last_layer": True}, "--compute-last-layer"),
    ],
)
def test_private_draft_that_could_not_run_is_refused(data, choices, remedy):
    with pytest.raises(OperatorError, match=remedy):
        draft(data, epsilon=8.0, **choices)


def test_network_without_the_key_is_adaptive():
    network = build_network(ImageOptions(CLASSES, "mobilenet_v3_small"), None)
    network(torch.randn(2, 3, 32, 32))
    assert {(layer.training, layer.momentum) for layer in batch_norm_layers(network)} == {(True, 1.0)}


@pytest.mark.parametrize("architecture", ["mnasnet0_5", "efficientnet_b0"])
def test_new_head_for_two_classes_gives_small_logits(architecture):
    network = build_network(ImageOptions(CLASSES, architecture, batch_norm="adaptive"), None)
    assert network(torch.randn(8, 3, 32, 32)).std() < 2


@pytest.mark.release
@pytest.mark.parametrize("mode", ["frozen", "adaptive"])
def test_mode_continues_a_study_without_the_key_and_resumes_and_exports(data, mode):
    without_key = draft(data, weights=WEIGHTS)
    del without_key.task.options["batch_norm"]
    earlier = trainer_of(without_key, data)
    base = earlier.train(earlier.initial_model(), round=1, stop=Event()).weights
    study = draft(data, weights=WEIGHTS)
    study.task.options["batch_norm"] = mode
    trainer = trainer_of(study, data)
    assert trainer.fingerprint == earlier.fingerprint

    saved = []
    model = trainer.train(base, round=1, stop=Event(), checkpoint=lambda view: saved.append(view().copy())).weights
    assert statistics_of(model).equal(statistics_of(base)) is (mode == "frozen")
    assert trainer.train(base, round=1, stop=Event(), resume=saved[0]).weights == model
    assert trainer.train(base, round=1, stop=Event()).weights == model

    images = torch.rand(2, 3, 32, 32)
    program = torch.export.load(io.BytesIO(export_program(trainer.task, model, {}))).module()
    expected = earlier.network.load(model).eval().cpu()(earlier.task.inputs(images))
    torch.testing.assert_close(program(images), expected)


@pytest.mark.parametrize("exchange", ["sum", "sealed"])
def test_frozen_statistics_survive_compressed_aggregation(data, tmp_path, exchange):
    study = draft(data, weights=WEIGHTS)
    if exchange == "sealed":
        study = replace(study, privacy=type(study.privacy)(exchange=exchange))
    study = replace(study, delivery=replace(study.delivery, compression="int8"))

    with joblib.parallel_config("sequential"):
        simulation = Simulation(study, [data] * 3, tmp_path / "cache", tmp_path)
        list(simulation.run(1, study.aggregation))
    assert simulation.last_model != simulation.initial_model
    assert statistics_of(simulation.last_model).equal(statistics_of(simulation.initial_model))


@pytest.mark.parametrize(
    ("architecture", "size"),
    [
        ("mobilenet_v3_small", 32),
        ("mnasnet0_5", 32),
        *(pytest.param(*family, marks=pytest.mark.release) for family in OTHER_FAMILIES.items()),
    ],
)
def test_adaptive_statistics_are_those_of_the_data_after_one_batch(architecture, size):
    def check(layer, inputs, _outputs):
        variance, mean = torch.var_mean(inputs[0], dim=(0, 2, 3))
        torch.testing.assert_close(layer.running_var, variance, rtol=0.01, atol=1e-7)
        torch.testing.assert_close(layer.running_mean, mean, rtol=0.01, atol=1e-4)

    torch.manual_seed(0)
    network = build_network(ImageOptions(CLASSES, architecture, size=size, batch_norm="adaptive"), None)
    for layer in batch_norm_layers(network):
        layer.register_forward_hook(check)
    with torch.no_grad():
        network(torch.randn(4, 3, size, size))


@pytest.mark.release
@pytest.mark.parametrize("architecture", models.list_models(models))
def test_mode_reaches_all_layers_of_every_architecture(architecture, monkeypatch):
    def compute_on_cpu(*args, **kwargs):
        with torch.device("cpu"):
            return compute_widths(*args, **kwargs)

    # RegNet computes its widths with tensors, which need values. Do not patch torch's own functions for this:
    # the first device context caches them for the whole process.
    compute_widths = models.regnet.BlockParams.from_init_params
    monkeypatch.setattr(models.regnet.BlockParams, "from_init_params", compute_on_cpu)
    with torch.device("meta"):
        network = build_network(ImageOptions(CLASSES, architecture, batch_norm="adaptive"), None)

    layers = batch_norm_layers(network)
    assert has_batch_norm(architecture) == bool(layers)
    for layer in layers:
        layer.to_empty(device="cpu").reset_parameters()
        layer(torch.ones(2, layer.num_features, 1, 1))
        assert not layer.running_var.any()


@pytest.mark.parametrize(
    ("freeze", "rate", "is_warned"), [(True, 0.01, False), (False, 0.01, True), (False, 1e-4, False)]
)
def test_unfreezing_at_the_last_layers_rate_gives_a_warning(freeze, rate, is_warned):
    task = TaskSettings("image-classification", options={"freeze": freeze, "batch_norm": "frozen"})
    study = Study("s", task=task, training=Training(learning_rate=rate))
    assert bool(find_key_notices(study)) == is_warned
