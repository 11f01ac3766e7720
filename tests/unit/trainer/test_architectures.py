"""Networks of torch.nn, torchvision and transformers pass the dry run, train, resume, evaluate and export."""

import io
import threading
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from appliance.aggregation.update_validation import validate_update
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Training
from appliance.trainer.export.program import export_program
from appliance.trainer.task import Samples, Stored
from appliance.trainer.trainer import Trainer
from tests.unit.trainer.architectures_helpers import (
    COUNT,
    TASKS,
    TORCH,
    ZooTask,
    build,
    floats,
    labels,
    linear,
    masks,
    pixel_loss,
    scans,
    unet3d,
)

# --- torch.nn --------------------------------------------------------------------------------------------------------


# --- model zoos ------------------------------------------------------------------------------------------------------


UNEXPORTABLE = {"packed gru", "sparse buffer"}


def cases(quick):
    return [pytest.param(name, marks=() if name in quick else pytest.mark.release) for name in TASKS]


@pytest.mark.slow
@pytest.mark.parametrize("name", cases({*TORCH, "densenet"}))
def test_network_passes_dry_run_trains_resumes_and_evaluates(name):
    task, states, never = build(name), [], threading.Event()
    trainer = Trainer(task.settings, task)
    base = trainer.initial_model()
    validate_update(base, trainer.layout)
    assert "loss nan" not in trainer.dry_run(base)
    result = trainer.train(base, round=1, stop=never, checkpoint=lambda view: states or states.append(view().copy()))
    validate_update(result.weights, trainer.layout)
    assert result.weights != base
    assert 0 < trainer.evaluate(result.weights).loss < 100
    assert Trainer(task.settings, task).train(base, round=1, stop=never, resume=states[0]) == result


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The tensor attributes")  # about nn.LSTM
@pytest.mark.parametrize("name", cases({"buffers", "sizes"}))
def test_exported_program_predicts_like_network(name):
    task = build(name)
    trainer = Trainer(task.settings, task)
    model = trainer.initial_model()
    if name in UNEXPORTABLE:
        with pytest.raises(OperatorError, match=r"torch\.export"):
            export_program(task, model, {})
        return
    program = torch.export.load(io.BytesIO(export_program(task, model, {}))).module()
    features, targets = next(task.held_out.batches([torch.tensor([10])]))
    expected = trainer.evaluator.evaluate(trainer.network.module, indices=torch.tensor([10])).metrics().loss
    outputs = program(features)
    assert task.loss({"out": outputs} if name == "lraspp" else outputs, targets).item() == pytest.approx(expected, 1e-3)


@pytest.mark.parametrize(
    "convert",
    [
        torch.Tensor.int,
        torch.Tensor.byte,
        torch.Tensor.bool,
        torch.Tensor.double,
        lambda targets: targets[:, None],
        lambda targets: functional.one_hot(targets, 3),
        lambda targets: functional.one_hot(targets, 3).double(),
    ],
)
def test_any_form_of_class_labels_gives_same_model_and_metrics(convert):
    torch.manual_seed(0)
    plain, metrics = floats(4, targets=labels() % 2), []
    for data in (plain, Samples(plain.features, convert(plain.targets))):
        trainer = Trainer(Training(batch_size=4), ZooTask(linear(), data))
        result = trainer.train(trainer.initial_model(), round=1, stop=threading.Event())
        metrics.append(trainer.evaluate(result.weights))
    assert metrics[0].accuracy == metrics[1].accuracy > 0
    assert metrics[0].loss == pytest.approx(metrics[1].loss, abs=1e-5)


class Growing(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.cache = nn.Buffer(torch.empty(0))

    def forward(self, inputs):
        self.cache = inputs.detach()
        return super().forward(inputs)


@pytest.mark.parametrize(
    ("make_task", "cause"),
    [
        (lambda: ZooTask(linear(), floats(4, dtype=torch.float64)), r"float64.*float32.*Task\.inputs"),
        (lambda: ZooTask(partial(nn.Linear, 4, 1), floats(4, targets=torch.rand(COUNT, 1)), 0), r"Task\.loss"),
        (lambda: ZooTask(linear(), floats(4, targets=torch.ones(COUNT, 3).long())), "multi_label"),
        (lambda: ZooTask(linear(), floats(4), 0, multi_label=True), "set classes"),
        (lambda: ZooTask(linear(), floats(4), loss=nn.CrossEntropyLoss(reduction="none")), "mean"),
        (lambda: ZooTask(unet3d, floats(1, 4, 4, 4, targets=masks(4, 4, 4) % 3)), "classes = 0"),
        (lambda: ZooTask(partial(nn.Conv2d, 1, 1, 1), scans((4, 5, 6)), 0, loss=pixel_loss), "collate_fn"),
        (lambda: ZooTask(linear(), Stored([{"image": torch.ones(4), "label": 1}] * 4)), r"\(features, target\)"),
        (lambda: ZooTask(Growing, floats(4)), "cache has changed its shape"),
        (lambda: ZooTask(linear(), Stored([])), "is empty"),
    ],
)
def test_unsupported_task_is_rejected_with_its_cause(make_task, cause):
    def check(task):
        trainer = Trainer(task.settings, task)
        trainer.dry_run(trainer.initial_model())

    with pytest.raises(OperatorError, match=cause):
        check(make_task())
