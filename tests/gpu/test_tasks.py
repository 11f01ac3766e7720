"""Tasks as people write them, at a site with a GPU."""

import functools
import re
import string
from pathlib import Path
from threading import Event

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from appliance.common.clock import system_clock
from appliance.dp_sgd.noise_alone import NoiseAloneError
from appliance.protocol.settings import Data, Machine, Training
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.privacy.dp_sgd import PerSampleClipper
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.sample_checks import BadSampleError
from p2pfl_node import Samples, Stored, Task, declare_operators
from tests.gpu.simulated_gpu import CPU, DEVICE, State
from tests.unit.trainer.privacy import points

ROOT = Path(__file__).parents[2]
FEATURES, LABELS, WEIGHTS = points.points(64), torch.arange(64) % 2, torch.tensor([1.0, 5.0])
TOKENS = torch.arange(64)[:, None] % 10
DATASETS = {
    "samples": Samples,
    "plain": TensorDataset,
    "stored": lambda *tensors: Stored(TensorDataset(*tensors)),
    "gpu samples": lambda *tensors: Samples(*(each.to(DEVICE) for each in tensors)),
    "gpu stored": lambda *tensors: Stored(TensorDataset(*(each.to(DEVICE) for each in tensors))),
}


def make_task(network=lambda: nn.Linear(4, 2), training=None, held_out=None, **members):
    task_class = type("Case", (Task,), {"name": "case", "classes": 2, "network": lambda _: network(), **members})
    training = training or Samples(FEATURES, LABELS)
    return task_class(training, held_out or training)


def train(trainer):
    result = trainer.train(trainer.initial_model(), round=1, stop=Event())
    assert result is not None
    return safetensors.torch.load(result.weights)


def assert_trains_as_on_cpu(make):
    on_gpu, on_cpu = (Trainer(points.TRAINING, make(), Machine(device=name)) for name in ("auto", "cpu"))
    assert (on_gpu.task.device, on_cpu.task.device) == (DEVICE, CPU)
    model = on_cpu.initial_model()
    on_gpu.dry_run(model)
    weights = [safetensors.torch.load(each.train(model, round=1, stop=Event()).weights) for each in (on_gpu, on_cpu)]
    torch.testing.assert_close(*weights)


def embedding():
    return nn.Sequential(nn.Embedding(10, 4), nn.Flatten(), nn.Linear(4, 2))


def weighted_loss(self, outputs, targets):
    return functional.cross_entropy(outputs, targets, self.weights)


def own_loop(self, network, settings, tell):
    for features, targets in self.training.batches(torch.arange(64).split(8)):
        self.loss(network(features.to(self.device)), targets.to(self.device)).backward()


def task_with_defect(defect, where=37, dataset="samples", bad_set="training", **members):
    tokens, labels = TOKENS.clone(), LABELS.clone()
    (tokens if defect == "token" else labels)[where] = 10
    sets = dict.fromkeys(("training", "held_out"), Samples(TOKENS, LABELS))
    sets[bad_set] = DATASETS[dataset](tokens, labels)
    loss = {"criterion": nn.CrossEntropyLoss(WEIGHTS), "loss": lambda self, *batch: self.criterion(*batch)}
    return make_task(embedding, **sets, **loss, **members)


def private_trainer(task, directory):
    return Trainer(points.TRAINING, task, account=points.account(directory, task))


def test_tutorial_task_passes_check_and_trains(tmp_path):
    page, module = (ROOT / "docs/tutorials/pytorch-task.md").read_text(), {"__name__": "my_task"}
    exec("\n".join(re.findall(r"my_task.py <<'END'\n(.*?)\nEND", page, re.DOTALL)), module)  # noqa: S102 - our page
    trainer = Trainer(points.TRAINING, module["make"](Data(shards=20), {}, tmp_path))
    assert re.search(r"device +gpu\n", trainer.dry_run(trainer.initial_model()))
    assert train(trainer)


@pytest.mark.parametrize(
    ("template", "options"),
    [("pytorch", {"hidden": 8, "classes": ["a", "b", "c"]}), ("lora", {"rank": 2, "max_tokens": 20})],
)
def test_template_passes_check_and_trains(template, options, tmp_path):
    declare_operators()
    text = (ROOT / f"appliance/drafting/templates/{template}.py.txt").read_text()
    module = {"__name__": "my_task", "__file__": str(tmp_path / "my_task.py")}
    exec(string.Template(text).safe_substitute(name="mine"), module)  # noqa: S102 - our template
    trainer = Trainer(Training(epochs=1, batch_size=200), module["make"](Data(), options, tmp_path))
    trainer.dry_run(trainer.initial_model())
    assert train(trainer)


MEMBERS = {
    "tensor": lambda: {"weights": WEIGHTS, "loss": weighted_loss},
    "gpu tensor": lambda: {"weights": WEIGHTS.to(DEVICE), "loss": weighted_loss},
    "cached": lambda: {
        "weights": functools.cached_property(lambda self: WEIGHTS.to(self.device)),
        "loss": weighted_loss,
    },
    "module": lambda: {"criterion": nn.CrossEntropyLoss(WEIGHTS), "loss": lambda self, *batch: self.criterion(*batch)},
    "nested": lambda: {
        "all": {"losses": [nn.CrossEntropyLoss(WEIGHTS)], "scale": (torch.full((2,), 2.0),)},
        "loss": lambda self, outputs, targets: self.all["losses"][0](outputs * self.all["scale"][0], targets),
    },
    "encoder": lambda: {"encoder": nn.LayerNorm(4).requires_grad_(False), "inputs": lambda self, x: self.encoder(x)},
}


@pytest.mark.parametrize("members", MEMBERS)
def test_tensors_and_modules_of_task_follow_the_device(members):
    def make(count=iter((members, "tensor" if members == "gpu tensor" else members))):  # noqa: B008 - one for each site
        return make_task(**MEMBERS[next(count)]())

    assert_trains_as_on_cpu(make)


@pytest.mark.parametrize("dataset", ["gpu samples", "gpu stored"])
def test_dataset_of_gpu_tensors_trains_and_has_a_digest(dataset):
    trainer = Trainer(points.TRAINING, make_task(training=DATASETS[dataset](FEATURES, LABELS)))
    assert trainer.config_digest
    torch.testing.assert_close(train(trainer), train(Trainer(points.TRAINING, make_task())))


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_dataset_may_use_tensors_and_modules_of_its_task(workers):
    class Augmented(Task):
        name, classes = "augmented", 2

        def __init__(self):
            self.mean, self.norm = torch.ones(4), nn.LayerNorm(4).requires_grad_(False)
            super().__init__(Stored(self, workers), Samples(FEATURES, LABELS))

        def __len__(self):
            return 64

        def __getitem__(self, index):
            return self.norm(FEATURES[index] - self.mean), LABELS[index]

        def network(self):
            return nn.Linear(4, 2)

    assert_trains_as_on_cpu(Augmented)


def test_large_tensor_file_and_unrelated_device_attribute_stay_as_they_are(tmp_path):
    np.savez(tmp_path / "rows.npz", rows=np.zeros(3))
    with np.load(tmp_path / "rows.npz") as file:
        task = make_task(rows=torch.zeros(5_000_000), file=file, device="scanner 2")
    assert train(Trainer(points.TRAINING, task))
    assert (task.rows.device, task.device) == (CPU, "scanner 2")


@pytest.mark.parametrize("is_attribute", [False, True])
def test_network_that_is_created_once_stays_on_the_device_during_check(is_attribute):
    network = nn.Linear(4, 2)
    trainer = Trainer(points.TRAINING, make_task(lambda: network, **({"model": network} if is_attribute else {})))
    before = safetensors.torch.load(model := trainer.initial_model())
    trainer.dry_run(model)
    assert network.weight.device == DEVICE
    assert not torch.equal(train(trainer)["weight"], before["weight"])


@pytest.mark.parametrize("dataset", DATASETS)
@pytest.mark.parametrize(("bad_set", "name"), [("training", "training"), ("held_out", "validation")])
@pytest.mark.parametrize("defect", ["token", "label"])
def test_bad_sample_is_named_although_it_has_broken_the_device(defect, bad_set, name, dataset):
    with pytest.raises(BadSampleError, match=f"sample 37 of the {name} set has a {defect}"):
        train(Trainer(points.TRAINING, task_with_defect(defect, dataset=dataset, bad_set=bad_set, classes=0)))
    assert State.has_asserted


def test_bad_sample_is_named_after_custom_loop():
    with pytest.raises(BadSampleError, match="sample 37 "):
        train(Trainer(points.TRAINING, task_with_defect("token", fit=own_loop)))
    assert State.has_asserted


def test_unreadable_gpu_dataset_is_not_blamed_for_a_broken_device():
    with pytest.raises(RuntimeError, match="device-side assert"):
        train(Trainer(points.TRAINING, task_with_defect("token", dataset="gpu stored", fit=own_loop)))


def test_check_names_bad_sample_without_breaking_the_device():
    trainer = Trainer(points.TRAINING, task_with_defect("token"))
    with pytest.raises(BadSampleError, match="sample 37 "):
        trainer.dry_run(trainer.initial_model())
    assert not State.has_asserted


def test_device_out_of_memory_gets_no_second_network():
    networks = []

    class Large(nn.Linear):
        def forward(self, rows):
            if self.training and rows.device == DEVICE:
                raise torch.OutOfMemoryError
            return super().forward(rows)

    trainer = Trainer(points.TRAINING, make_task(lambda: networks.append(Large(4, 2)) or networks[-1]))
    with pytest.raises(torch.OutOfMemoryError):
        train(trainer)
    assert [each.weight.device for each in networks] == [DEVICE, CPU]


@pytest.mark.parametrize("dataset", ["samples", "stored"])
@pytest.mark.parametrize("bad_set", ["training", "held_out"])
@pytest.mark.parametrize("defect", ["token", "label"])
def test_private_round_omits_exactly_the_bad_samples(defect, bad_set, dataset, tmp_path):
    trainer = private_trainer(task_with_defect(defect, slice(20), dataset, bad_set), tmp_path)
    assert train(trainer)
    assert trainer.evaluate_loaded().samples == (44 if bad_set == "held_out" else 64)
    assert trainer.screening.omitted == ([*range(20)] if bad_set == "training" else [])
    assert not State.has_asserted


def test_private_round_omits_sample_whose_assert_is_no_index_error(tmp_path):
    def loss(self, outputs, targets):
        return -outputs.log_softmax(1).gather(1, targets[:, None]).mean()

    labels = torch.where(torch.arange(64) < 20, 7, LABELS)
    assert train(private_trainer(make_task(training=Samples(FEATURES, labels), loss=loss), tmp_path))


def test_private_round_omits_nothing_of_a_network_that_needs_a_gpu(tmp_path):
    class GpuOnly(nn.Linear):
        def forward(self, rows):
            return super().forward(rows.to(DEVICE))

    trainer = private_trainer(make_task(lambda: GpuOnly(4, 2)), tmp_path)
    assert train(trainer)
    assert trainer.evaluate_loaded().samples == 64
    assert not trainer.screening.omitted


def test_screening_undoes_what_a_sample_writes_to_the_network(tmp_path):
    class Remembering(nn.Embedding):
        offset = 0

        def forward(self, tokens):
            outputs = super().forward(tokens[:, 0] + self.offset)
            self.offset = int(tokens.max())
            return outputs

    trainer = private_trainer(make_task(lambda: Remembering(10, 2), Samples(TOKENS, LABELS)), tmp_path)
    assert trainer.screening.run()
    assert not trainer.screening.omitted


def test_interrupted_screening_continues_and_sees_each_sample_once(tmp_path):
    screening, stop, beats = private_trainer(task_with_defect("token"), tmp_path).screening, Event(), []
    assert not screening.run(stop, lambda: beats.append(1) or (len(beats) == 30 and stop.set()))
    assert screening.run(None, lambda: beats.append(1))
    assert screening.run(None, lambda: beats.append(1))
    assert (screening.omitted, len(beats)) == ([37], 64)


def test_personalization_does_not_break_the_device_of_a_private_study(tmp_path):
    trainer = private_trainer(task_with_defect("token"), tmp_path)
    model, local = trainer.initial_model(), LocalModel(trainer, points.study(), tmp_path, 0, system_clock)
    local.enqueue("sha256:" + "0" * 64)
    local.run(Event(), lambda _: model, lambda _: None)
    assert not State.has_asserted
    assert train(trainer)


def test_private_round_without_a_usable_sample_fails_without_breaking_the_device(tmp_path):
    with pytest.raises(NoiseAloneError):
        train(private_trainer(task_with_defect("token", slice(None)), tmp_path))


def test_dp_sgd_reads_two_values_back_for_each_sample():
    task = make_task(lambda: nn.Sequential(*(nn.LayerNorm(4) for _ in range(9)), nn.Linear(4, 2)))
    clipper = PerSampleClipper(task, Trainer(Training(), task).network)
    State.reads = 0
    _, losses = clipper.clip_and_sum(FEATURES.to(DEVICE), LABELS.to(DEVICE))
    assert len(losses) == 64
    assert State.reads <= 2 * 64


def test_parts_also_limit_the_evaluation_batch():
    sizes = {True: 0, False: 0}

    class Recording(nn.Linear):
        def forward(self, rows):
            sizes[self.training] = max(sizes[self.training], len(rows))
            return super().forward(rows)

    train(Trainer(Training(batch_size=32), make_task(lambda: Recording(4, 2), micro_batches=16)))
    assert sizes == {True: 2, False: 16}


def test_plain_tensor_attribute_of_a_loss_module_is_moved():
    class Focal(nn.Module):
        def __init__(self):
            super().__init__()
            self.alpha, self.factors = WEIGHTS, [WEIGHTS]

        def forward(self, outputs, targets):
            return nn.functional.cross_entropy(outputs, targets, self.alpha * self.factors[0])

    assert train(
        Trainer(points.TRAINING, make_task(criterion=Focal(), loss=lambda self, *batch: self.criterion(*batch)))
    )
