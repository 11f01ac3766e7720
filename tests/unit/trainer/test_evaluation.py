"""Federated evaluation: the statistics that a site shares about the global model, from its validation set."""

import functools
import operator
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from appliance.aggregation.counts import Counts
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Training
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Shard
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer, TrainingResult
from appliance.trainer.training.checkpoint import TrainingState

NEVER_STOP = threading.Event()


def digits(number: int = 0, shards: int = 5) -> Shard:
    return datasets.load(Data(shard=number, shards=shards), Path("unused"))


def trained(trainer: Trainer, resume: TrainingState | None = None) -> TrainingResult:
    result = trainer.train(trainer.initial_model(), round=1, stop=NEVER_STOP, resume=resume)
    assert result is not None
    return result


def test_summed_site_statistics_equal_centralized_evaluation() -> None:
    sites = [Trainer(Training(), AnnTask(digits(number))) for number in range(5)]
    model = trained(sites[0]).weights
    together = functools.reduce(operator.add, (site.evaluate_shared(model) for site in sites))
    whole = Trainer(Training(), AnnTask(digits(shards=1))).evaluate_shared(model)
    assert together.cases == whole.cases == 360
    assert together.right == whole.right
    assert np.array_equal(together.answers, whole.answers)
    assert np.abs(together.histograms.cumsum(2) - whole.histograms.cumsum(2)).max() <= 1, "rounding may differ"
    assert together.loss == pytest.approx(whole.loss, rel=1e-5)


def test_training_result_includes_base_evaluation_even_after_resume() -> None:
    trainer, states = Trainer(Training(batch_size=100), AnnTask(digits())), list[TrainingState]()
    trainer.train(
        trainer.initial_model(), round=1, stop=NEVER_STOP, checkpoint=lambda view: states.append(view().copy())
    )
    whole, resumed = trained(trainer), trained(trainer, states[0])
    assert Counts.none(10).decode_like(whole.counts) == trainer.evaluate_shared(trainer.initial_model())
    assert resumed == whole
    assert trainer.evaluate(whole.weights) == trainer.evaluate_shared(whole.weights).metrics()


def test_site_with_under_ten_validation_samples_shares_no_statistics() -> None:
    shard = digits()
    nine, ten = (
        Trainer(Training(), AnnTask(Shard(0, shard.training, shard.held_out.take(np.arange(count)))))
        for count in (9, 10)
    )
    model = nine.initial_model()
    assert nine.evaluate_shared(model) == Counts.none(10)
    assert trained(nine).counts == Counts.none(10).encode()
    assert nine.evaluate(trained(nine).weights).samples == 9, "the site's operator still sees the metrics"
    assert ten.evaluate_shared(model).cases == 10


def test_shared_and_withheld_statistics_add_up_to_full_evaluation() -> None:
    shard = digits()
    whole, part = (Trainer(Training(), AnnTask(shard), share_subset=subset) for subset in (False, True))
    model, none = whole.initial_model(), Counts.none(10)
    shared, all_ = part.evaluate_shared(model), whole.evaluate_shared(model)
    assert (shared.cases, all_.cases) == (64, 72)
    assert whole.evaluate_withheld() == b""
    withheld = part.evaluate_withheld()
    both = shared + none.decode_like(withheld)
    assert (both.cases, both.right) == (all_.cases, all_.right)
    assert np.array_equal(both.answers, all_.answers)
    result = trained(part)
    assert (result.counts, result.withheld_counts) == (shared.encode(), withheld)


@pytest.mark.parametrize(("held_out", "shared"), [(9, 0), (11, 0), (12, 12), (15, 12)])
def test_shared_subset_respects_minimum_size(held_out: int, shared: int) -> None:
    shard = digits()
    few = Shard(0, shard.training, shard.held_out.take(np.arange(held_out)))
    trainer = Trainer(Training(), AnnTask(few), share_subset=True)
    assert trainer.evaluate_shared(trainer.initial_model()).cases == shared
    assert Counts.none(10).decode_like(trainer.evaluate_withheld()).cases == held_out - shared


class SignTask(Task):
    """Classifies twenty numbers by sign; ``changes`` override attributes of the task."""

    name = "odd"
    classes = 2

    def __init__(self, module: type[nn.Module] | None = None, **changes: object) -> None:
        values = torch.linspace(-1, 1, 20).unsqueeze(1)
        samples = Samples(values, (values[:, 0] > 0).long() + int(str(changes.pop("above", 0))))
        super().__init__(samples, samples)
        self._module = module
        self.__dict__.update(changes)

    def network(self) -> nn.Module:
        return self._module() if self._module else nn.Linear(1, 2)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return super().loss(outputs, targets.clamp(0, 1))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"classes": 1}, "classes is 1; .* 2 to 1000"),
        ({"classes": -2}, "classes is -2"),
        ({"classes": 5000}, "classes is 5000"),
        ({"classes": 3}, r"has 3 classes, .* shape \(20, 2\) .* shape \(20,\)"),
        ({"above": 1}, r"2 classes .* out of range"),
        ({"above": -1}, r"2 classes .* out of range"),
        ({"metrics": {"": Tensor.sub}}, r"metrics are \[''\]"),
        ({"metrics": dict.fromkeys(map(str, range(65)), Tensor.sub)}, "metrics are .* at most 64"),
        (
            {"metrics": {"sure": lambda outputs, _: outputs.max()}},
            r"metric sure .* 20 samples, .* shape \(\)",
        ),
    ],
)
def test_invalid_classes_targets_or_metrics_are_rejected(changes: dict[str, object], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        trained(Trainer(Training(), SignTask(**changes)))  # type: ignore[arg-type]


def test_task_without_classes_reports_only_accuracy_and_loss() -> None:
    trainer = Trainer(Training(), SignTask(classes=0))
    metrics = trainer.evaluate(trained(trainer).weights)
    assert metrics.samples == 20
    assert metrics.f1 is metrics.auroc is metrics.calibration_error is None


def test_custom_metric_is_evaluated_per_sample() -> None:
    def above(outputs: Tensor, targets: Tensor) -> Tensor:
        return targets > 0

    trainer = Trainer(Training(), SignTask(metrics={"above": above}))
    assert trainer.evaluate(trained(trainer).weights).own == {"above": 0.5}
    assert Counts.none(2, ["above"]).decode_like(trained(trainer).counts).own == {"above": 10_000_000}


class CachingModule(nn.Module):
    """Caches a tensor in its first forward pass, like rotary embeddings, and records the mode of each call."""

    modes: list[bool] = []  # noqa: RUF012 - read by the test

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 2)
        self._cached: Tensor | None = None

    def forward(self, values: Tensor) -> Tensor:
        self.modes.append(self.training)
        if self._cached is None:
            self._cached = torch.ones(2, device=values.device) * 2
        outputs: Tensor = self.layer(values) * self._cached
        return outputs


def test_tensor_cached_during_evaluation_does_not_break_training() -> None:
    CachingModule.modes.clear()
    trained(Trainer(Training(batch_size=10), SignTask(CachingModule)))
    assert CachingModule.modes == [False, True, True]


def test_stop_interrupts_evaluation_of_base_model() -> None:
    shard, calls, stop = digits(), list[int](), threading.Event()

    class Stopped(AnnTask):
        def inputs(self, features: Tensor) -> Tensor:
            calls.append(len(features))
            stop.set()
            return super().inputs(features)

    many = Shard(0, shard.training, shard.held_out.take(np.tile(np.arange(72), 100)))
    trainer = Trainer(Training(), Stopped(many))
    assert trainer.train(trainer.initial_model(), round=1, stop=stop) is None
    assert 1 <= len(calls) <= 4, "of 15 chunks, only those that threads had already started"
