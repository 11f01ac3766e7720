"""User-supplied networks and optimizers train exactly as they do in a plain PyTorch loop."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays, parse, parse_model, serialize, serialize_arrays
from appliance.aggregation.strategies.factory import create_strategy
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.update_validation import parse_update
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Aggregation, Data, Training
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from appliance.protocol.study import Study
from appliance.site.connection import Ending
from appliance.site.work_orders import WorkOrder
from appliance.tables.report_lines import WarningLine
from appliance.tensors.nested_tensors import CPU
from appliance.trainer.loading import task_loader
from appliance.trainer.process.study_session import Session, load_site_task
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.device import move_task
from tests.unit.trainer.any_model_helpers import (
    BATCHES,
    NEVER_STOP,
    ROWS,
    SETTINGS,
    CustomLoop,
    CustomTask,
    Tied,
    adam,
    equal,
    interrupted,
    rows,
    trained,
    with_batchnorm,
)

Optimizer = Callable[[Sequence[nn.Parameter]], torch.optim.Optimizer]

pytestmark = pytest.mark.slow


def reference_training(
    task: CustomTask, optimizer: Optimizer, clip: float | None = None, schedule: Callable[[float], float] | None = None
) -> nn.Module:
    """Return the network after a plain PyTorch training loop over the same batches."""
    move_task(task, CPU)
    torch.manual_seed(SETTINGS.seed)
    network, samples = task.network().train(), rows()
    steps = optimizer([parameter for parameter in network.parameters() if parameter.requires_grad])
    for epoch in range(SETTINGS.epochs):
        order = torch.from_numpy(np.random.default_rng((SETTINGS.seed, 1, epoch, 0)).permutation(ROWS))
        for done, indices in enumerate(order.split(SETTINGS.batch_size), start=1):  # type: ignore[no-untyped-call]
            steps.zero_grad()
            task.loss(network(samples.features[indices]), samples.targets[indices]).backward()  # type: ignore[no-untyped-call]
            if clip is not None:
                nn.utils.clip_grad_norm_(network.parameters(), clip)
            if schedule is not None:
                steps.param_groups[0]["lr"] = SETTINGS.learning_rate * schedule((epoch + done / BATCHES) / 2)
            steps.step()
    return network


def matches_network(update: Arrays, network: nn.Module) -> bool:
    """Return whether the update equals the network's tensors, up to rounding."""
    state = network.state_dict()
    return all(torch.allclose(torch.tensor(array), state[name], atol=1e-6) for name, array in update.items())


# --- networks --------------------------------------------------------------------------------------------------------


def frozen() -> nn.Module:
    network = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3))
    network[0].requires_grad_(requires_grad=False)
    return network


def test_frozen_layers_are_excluded_from_update() -> None:
    update = trained(CustomTask(frozen))
    assert update.keys() == {"2.bias", "2.weight"}
    assert matches_network(update, reference_training(CustomTask(frozen), adam))


class Adapted(nn.Module):
    """A frozen layer with a trainable low-rank adapter (LoRA)."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 3).requires_grad_(requires_grad=False)
        self.down = nn.Parameter(torch.randn(4, 1))
        self.up = nn.Parameter(torch.zeros(1, 3))

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.layer(inputs) + inputs @ self.down @ self.up
        return outputs


def test_lora_update_contains_only_adapter() -> None:
    update = trained(CustomTask(Adapted))
    assert {name: array.shape for name, array in update.items()} == {"down": (4, 1), "up": (1, 3)}
    assert matches_network(update, reference_training(CustomTask(Adapted), adam))


class Experts(nn.Module):
    """Routes each batch to one of two layers; also has an unused layer and a scalar parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.low, self.high, self.never = (nn.Linear(4, 3) for _ in range(3))
        self.scale = nn.Parameter(torch.tensor(1.0))

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.scale * (self.low if inputs.mean() < 0 else self.high)(inputs)
        return outputs


def test_parameter_without_gradient_is_unchanged() -> None:
    task = CustomTask(Experts)
    assert matches_network(trained(task), reference_training(task, adam))
    assert equal(interrupted(task, 3), trained(task))


def test_tied_weights_appear_once_in_update() -> None:
    update = trained(CustomTask(Tied))
    assert update.keys() == {"inwards.bias", "inwards.weight", "outwards.bias"}
    assert matches_network(update, reference_training(CustomTask(Tied), adam))


class OddGradientLayout(nn.Module):
    """Produces gradients whose memory layout differs from the weights': transposed, broadcast and shared."""

    def __init__(self) -> None:
        super().__init__()
        self.matrix, self.one, self.other = (nn.Parameter(torch.randn(shape)) for shape in ((3, 4), (3,), (3,)))

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs @ (self.matrix.t() * torch.arange(12.0).view(4, 3).to(inputs)) + (self.one + self.other)


@pytest.mark.parametrize("hooks", [{}, {"max_grad_norm": 0.5}])
def test_gradient_with_any_memory_layout_is_applied_correctly(hooks: dict[str, Any]) -> None:
    task = CustomTask(OddGradientLayout, **hooks)
    assert matches_network(trained(task), reference_training(task, adam, hooks.get("max_grad_norm")))


@pytest.mark.parametrize("momentum", [0.1, None])
def test_batchnorm_matches_reference_and_is_reproducible(momentum: float | None) -> None:
    task = CustomTask(partial(with_batchnorm, momentum))
    update = trained(task)
    assert matches_network(update, reference_training(task, adam))
    trainer = Trainer(SETTINGS, task)
    base = trainer.initial_model()
    twice = [trainer.train(base, round=1, stop=NEVER_STOP) for _ in range(2)]
    assert twice[0] == twice[1]
    assert equal(interrupted(task, BATCHES + 1), update)


def test_fedavg_averages_batchnorm_statistics() -> None:
    sites = [trained(CustomTask(with_batchnorm, rows(seed, count))) for seed, count in ((0, 41), (5, 123))]
    layout = Trainer(SETTINGS, CustomTask(with_batchnorm)).layout
    mean = FedAvg(layout)
    for update, samples in zip(sites, (41, 123), strict=True):
        mean.add(flatten_arrays(parse_update(serialize(update, layout), layout)), samples)
    for name in ("1.running_mean", "1.running_var"):
        assert np.allclose(mean.result()[name], sites[0][name] / 4 + sites[1][name] * 3 / 4)


@pytest.mark.parametrize("name", SERVER_OPTIMIZERS)
def test_server_optimizer_does_not_step_batchnorm_statistics(name: Any) -> None:
    """A constant feature drives the running variance to 0; an optimizer step would overshoot it."""
    trainer = Trainer(SETTINGS, CustomTask(with_batchnorm, Samples(torch.zeros(ROWS, 4), rows().targets)))
    model = trainer.initial_model()
    for round_ in range(1, 9):
        result = trainer.train(model, round=round_, stop=NEVER_STOP)
        assert result is not None
        update = parse_update(result.weights, trainer.layout)
        strategy = create_strategy(Aggregation(name), trainer.layout, partial(parse_model, model, trainer.layout))
        strategy.add(flatten_arrays(update), 1)
        arrays = strategy.result()
        model = serialize_arrays(arrays)
        assert all(np.array_equal(arrays[each], update[each]) for each in ("1.running_mean", "1.running_var"))
        assert trainer.evaluate(model).samples == 200


def test_negative_running_variance_is_clamped_to_zero() -> None:
    trainer = Trainer(SETTINGS, CustomTask(with_batchnorm))
    arrays = {name: array.copy() for name, array in parse(trainer.initial_model(), trainer.layout).items()}
    arrays["1.running_var"][:] = 0.0
    expected = trainer.evaluate(serialize(arrays, trainer.layout))
    arrays["1.running_var"][3] = -0.1
    assert trainer.evaluate(serialize(arrays, trainer.layout)) == expected


def test_single_leftover_sample_does_not_form_own_batch() -> None:
    assert trained(CustomTask(with_batchnorm, rows(count=21)))


@pytest.mark.parametrize(("count", "micro_batches"), [(13, 2), (20, 4), (20, 10)])
def test_batchnorm_trains_although_micro_batch_would_have_one_sample(count: int, micro_batches: int) -> None:
    task = CustomTask(with_batchnorm, rows(count=count), micro_batches=micro_batches)
    assert equal(interrupted(task, 3), trained(task))


def test_batchnorm_with_batch_size_one_is_rejected_with_remedy() -> None:
    with pytest.raises(OperatorError, match=r"BatchNorm.*training\.batch_size"):
        trained(CustomTask(with_batchnorm), Training(batch_size=1))


def test_dry_run_also_tries_last_batch() -> None:
    def in_pairs(features: Tensor) -> Tensor:
        if not torch.is_grad_enabled():  # an evaluation precedes the training
            return features
        return features.view(len(features) // 2, 2, 4).flatten(0, 1)

    trainer = Trainer(SETTINGS, CustomTask(with_batchnorm, rows(count=SETTINGS.batch_size + 3), inputs=in_pairs))
    with pytest.raises(RuntimeError, match="invalid for input of size 12"):
        trainer.dry_run(trainer.initial_model())
    whole = Trainer(SETTINGS, CustomTask(with_batchnorm, rows(count=SETTINGS.batch_size + 4), micro_batches=2))
    assert f"one batch   {SETTINGS.batch_size} rows, loss " in whole.dry_run(whole.initial_model())


def with_dropout() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.5), nn.ReLU(), nn.Linear(16, 3))


def test_dropout_is_reproducible_across_runs_and_resume() -> None:
    task = CustomTask(with_dropout)
    first = trained(task)
    torch.manual_seed(7)
    assert equal(trained(task), first)
    assert equal(interrupted(task, 3), first)


def test_fully_frozen_network_is_rejected() -> None:
    with pytest.raises(OperatorError, match=r"task brought: .* no trainable parameter"):
        Trainer(SETTINGS, CustomTask(lambda: nn.Linear(4, 3).requires_grad_(requires_grad=False)))


# --- training --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "optimizer",
    [
        partial(torch.optim.AdamW, lr=SETTINGS.learning_rate, weight_decay=0.1),
        partial(torch.optim.SGD, lr=SETTINGS.learning_rate, momentum=0.9, nesterov=True),
        partial(torch.optim.RMSprop, lr=SETTINGS.learning_rate),
    ],
)
def test_custom_optimizer_with_schedule_and_clipping_matches_reference(optimizer: Optimizer) -> None:
    task = CustomTask(
        Experts,
        optimizer=lambda parameters, _: optimizer(parameters),
        schedule=lambda _, fraction: 1 - fraction / 2,
        max_grad_norm=0.3,
    )
    update = trained(task)
    assert matches_network(update, reference_training(task, optimizer, 0.3, lambda fraction: 1 - fraction / 2))
    assert equal(interrupted(task, BATCHES + 2), update)


def test_gradient_accumulation_matches_full_batch() -> None:
    whole, parts = trained(CustomTask(Tied)), trained(CustomTask(Tied, micro_batches=3))
    assert all(np.allclose(whole[name], parts[name], atol=1e-5) for name in whole)


def test_class_weighted_loss_matches_reference() -> None:
    task = CustomTask(Tied, loss=nn.CrossEntropyLoss(torch.tensor([20.0, 1.0, 1.0])))
    assert matches_network(trained(task), reference_training(task, adam))
    assert not equal(trained(task), trained(CustomTask(Tied)))


class Autocast(nn.Module):
    """Computes in bfloat16 under autocast, with float32 weights."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 3)

    def forward(self, inputs: Tensor) -> Tensor:
        with torch.autocast(inputs.device.type, torch.bfloat16):
            outputs: Tensor = self.layer(inputs)
        assert outputs.dtype == torch.bfloat16
        return outputs


def test_bfloat16_trains_with_autocast_or_bfloat16_weights() -> None:
    assert matches_network(trained(CustomTask(Autocast)), reference_training(CustomTask(Autocast), adam))
    trainer = Trainer(
        SETTINGS, CustomTask(lambda: nn.Sequential(nn.Linear(4, 3), nn.ReLU()).bfloat16(), inputs=_to_bfloat16)
    )
    update = trainer.train(trainer.initial_model(), round=1, stop=NEVER_STOP)
    assert update is not None
    assert {tensor.dtype for tensor in trainer.layout} == {"F32"}
    assert trainer.evaluate(update.weights).loss < trainer.evaluate(trainer.initial_model()).loss


def _to_bfloat16(features: Tensor) -> Tensor:
    return features.bfloat16()


def test_custom_loop_reports_progress_and_can_be_paused(tmp_path: Path) -> None:
    trainer = Trainer(SETTINGS, CustomLoop(Tied))
    base = trainer.initial_model()
    session = Session(trainer, 9.0, tmp_path, system_clock, report_interval_s=0.0)
    order, reported = WorkOrder("train", 1, "", Study("own", training=SETTINGS)), list[float]()

    def tell(fraction: float, _: str, until: float = 2.0) -> Ending:
        reported.append(fraction)
        return "pause" if fraction >= until else ""

    result = session.execute(order, lambda: base, tell)
    assert result is not None
    assert trainer.evaluate(result.weights).loss < trainer.evaluate(base).loss
    assert reported[-4:] == [0.25, 0.5, 0.75, 1.0]
    assert session.execute(order, lambda: base, partial(tell, until=0.5)) is None
    assert reported[-1] == 0.5


class DoublePrecisionLoop(CustomTask):
    """A custom training loop in double precision; the conversion replaces the buffer tensors."""

    def fit(self, network: nn.Module, settings: Training, tell: Callable[[float], None]) -> None:
        network.double()
        optimizer = torch.optim.SGD(network.parameters(), settings.learning_rate)
        assert isinstance(self.training, Samples)
        features, targets = self.training.features.to(self.device), self.training.targets.to(self.device)
        nn.functional.cross_entropy(network(features.double()), targets).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        network.float()
        self.final_state = {name: tensor.cpu().clone() for name, tensor in network.state_dict().items()}


def test_update_contains_buffers_replaced_by_custom_loop() -> None:
    task = DoublePrecisionLoop(with_batchnorm)
    for name, array in trained(task).items():
        np.testing.assert_array_equal(array, task.final_state[name].numpy(), name)


class IntegerBuffers(nn.Module):
    """Has integer buffers whose values float32 can't represent."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 3)
        self.table = nn.Buffer(torch.tensor([2**24 + 1, 2**24 + 3], dtype=torch.int32))
        self.count = nn.Buffer(torch.tensor(2**40 + 1))

    def forward(self, rows: Tensor) -> Tensor:
        self.count.add_(1)
        odd = ((self.table % 2).sum() + self.count % 2).to(rows.dtype)
        return self.layer(rows * odd)  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    "make", [IntegerBuffers, lambda: nn.Linear(4, 3).double()], ids=["integers", "double precision"]
)
def test_resume_restores_values_that_float32_cannot_represent(make: Callable[[], nn.Module]) -> None:
    dtype = next(make().parameters()).dtype
    task = CustomTask(make, inputs=lambda features: features.to(dtype))
    assert equal(interrupted(task, 7), trained(task))


def test_complex_weights_are_rejected_by_name() -> None:
    with pytest.raises(OperatorError, match=r"tensor (weight|bias) has dtype torch\.complex64"):
        Trainer(SETTINGS, CustomTask(lambda: nn.Linear(4, 3, dtype=torch.complex64)))


# --- dtypes -----------------------------------------------------------------------------------------------------------


class Mixed(nn.Module):
    """Has parameters of three dtypes."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(4, 4).bfloat16(), nn.Linear(4, 4).double(), nn.Linear(4, 3)])

    def forward(self, inputs: Tensor) -> Tensor:
        for layer in self.layers:
            inputs = layer(inputs.to(next(layer.parameters()).dtype))
        return inputs


def test_fused_adam_is_called_with_one_dtype_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = reference_training(CustomTask(Mixed), partial(adam, fused=True)).float()
    kernel = torch._fused_adam_

    def as_on_cuda(parameters: list[Tensor], *others: Any, **options: Any) -> None:
        assert len({parameter.dtype for parameter in parameters}) == 1
        kernel(parameters, *others, **options)

    monkeypatch.setattr(torch, "_fused_adam_", as_on_cuda)
    assert matches_network(trained(CustomTask(Mixed)), expected)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64, torch.int8, torch.bool])
def test_features_of_any_dtype_train_and_affect_config_digest(dtype: torch.dtype) -> None:
    def task(sign: int) -> Task:
        samples = Samples((sign * rows().features).relu().to(dtype), rows().targets)
        return CustomTask(lambda: nn.Linear(4, 3), samples, held_out=samples, inputs=Tensor.float)

    assert trained(task(1))
    assert (
        Trainer(SETTINGS, task(1)).config_digest
        == Trainer(SETTINGS, task(1)).config_digest
        != Trainer(SETTINGS, task(-1)).config_digest
    )


def test_metric_defined_for_too_few_samples_is_not_shared() -> None:
    def defined_for_first(count: int) -> Callable[[Tensor, Tensor], Tensor]:
        return lambda _, targets: torch.where(torch.arange(len(targets)) < count, 4711.0, torch.nan)

    metrics = {"rare": defined_for_first(9), "common": defined_for_first(10)}
    trainer = Trainer(SETTINGS, CustomTask(lambda: nn.Linear(4, 3), held_out=rows(count=10), metrics=metrics))
    shared = trainer.evaluate_shared(trainer.initial_model())
    assert (shared.own["rare"], shared.defined) == (0, {"rare": 0, "common": 10})
    assert trainer.evaluate(trainer.initial_model()).own == pytest.approx({"rare": 4711, "common": 4711})


def test_small_training_set_beside_a_large_validation_set_causes_only_a_warning(tmp_path: Path, monkeypatch) -> None:
    task = CustomTask(partial(nn.Linear, 4, 3), rows(count=8))
    monkeypatch.setattr(task_loader, "load", lambda *_, **__: task)
    study = Study("small")
    datasets = {study.task.data: Data("synthetic")}

    loaded, _ = load_site_task(study, datasets, tmp_path, None, node="node0", strict=False, history=None)
    assert [type(note) for note in loaded.notes] == [WarningLine]
