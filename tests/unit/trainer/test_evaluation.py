"""What a site tells of a model: counts of its own held-out samples, judged before it trains."""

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
from appliance.common.settings import Data, Training
from appliance.trainer import datasets
from appliance.trainer.checkpoint import TrainingState
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.shards import Shard
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer, TrainingResult

GO = threading.Event()


def digits(number: int = 0, shards: int = 5) -> Shard:
    return datasets.load(Data(shard=number, shards=shards), Path("unused"))


def trained(trainer: Trainer, resume: TrainingState | None = None) -> TrainingResult:
    result = trainer.train(trainer.initial_model(), round=1, stop=GO, resume=resume)
    assert result is not None
    return result


def test_all_sites_together_judge_the_whole_test_set_once() -> None:
    sites = [Trainer(Training(), AnnTask(digits(number))) for number in range(5)]
    model = trained(sites[0]).weights
    together = functools.reduce(operator.add, (site.evaluate_shared(model) for site in sites))
    whole = Trainer(Training(), AnnTask(digits(shards=1))).evaluate_shared(model)
    assert together.cases == whole.cases == 360
    assert together.right == whole.right
    assert np.array_equal(together.answers, whole.answers)
    assert np.abs(together.histograms.cumsum(2) - whole.histograms.cumsum(2)).max() <= 1, "a last bit may differ"
    assert together.loss == pytest.approx(whole.loss, rel=1e-5)


def test_a_training_tells_the_counts_of_its_base_also_when_it_goes_on_after_a_break() -> None:
    trainer, states = Trainer(Training(batch_size=100), AnnTask(digits())), list[TrainingState]()
    trainer.train(trainer.initial_model(), round=1, stop=GO, checkpoint=lambda capture: states.append(capture()))
    whole, resumed = trained(trainer), trained(trainer, states[0])
    assert Counts.parse(whole.counts, 10) == trainer.evaluate_shared(trainer.initial_model())
    assert resumed == whole
    assert trainer.evaluate(whole.weights) == trainer.evaluate_shared(whole.weights).metrics()


def test_a_site_with_few_held_out_samples_tells_nothing_of_them() -> None:
    shard = digits()
    nine, ten = (
        Trainer(Training(), AnnTask(Shard(0, shard.training, shard.held_out.take(np.arange(count)))))
        for count in (9, 10)
    )
    model = nine.initial_model()
    assert nine.evaluate_shared(model) == Counts.none(10)
    assert trained(nine).counts == Counts.none(10).encode()
    assert nine.evaluate(trained(nine).weights).samples == 9, "its own operator sees them"
    assert ten.evaluate_shared(model).cases == 10


def test_other_sites_are_told_of_a_part_of_the_rows_and_this_site_of_all() -> None:
    shard = digits()
    whole, part = (Trainer(Training(), AnnTask(shard), share_subset=tells_part) for tells_part in (False, True))
    model, none = whole.initial_model(), Counts.none(10)
    told, all_ = part.evaluate_shared(model), whole.evaluate_shared(model)
    assert (told.cases, all_.cases) == (64, 72)
    assert whole.evaluate_withheld() == b""
    kept = part.evaluate_withheld()
    both = told + none.parsed(kept)
    assert (both.cases, both.right) == (all_.cases, all_.right)
    assert np.array_equal(both.answers, all_.answers)
    result = trained(part)
    assert (result.counts, result.kept) == (told.encode(), kept)


@pytest.mark.parametrize(("held_out", "told"), [(9, 0), (11, 0), (12, 12), (15, 12)])
def test_the_part_is_not_too_small_either(held_out: int, told: int) -> None:
    shard = digits()
    few = Shard(0, shard.training, shard.held_out.take(np.arange(held_out)))
    trainer = Trainer(Training(), AnnTask(few), share_subset=True)
    assert trainer.evaluate_shared(trainer.initial_model()).cases == told
    assert Counts.none(10).parsed(trainer.evaluate_withheld()).cases == held_out - told


class Odd(Task):
    """Twenty numbers, positive or not."""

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
    ("changes", "sentence"),
    [
        ({"classes": 1}, "its classes are 1; 2 to 1000 are possible, or 0"),
        ({"classes": -2}, "its classes are -2"),
        ({"classes": 5000}, "its classes are 5000"),
        ({"classes": 3}, r"has 3 classes, and its network returns \(20, 2\) numbers for \(20,\) targets"),
        ({"above": 1}, "has 2 classes, numbered from 0, and other targets"),
        ({"above": -1}, "has 2 classes, numbered from 0, and other targets"),
        ({"metrics": {"": Tensor.sub}}, "its metrics are \\[''\\]; 8 are possible at most"),
        ({"metrics": dict.fromkeys("123456789", Tensor.sub)}, "8 are possible at most"),
        (
            {"metrics": {"sure": lambda outputs, _: outputs.max()}},
            r"its metric sure must return a number for each of 20 rows, and returns the shape \(\)",
        ),
    ],
)
def test_a_task_that_judges_in_a_wrong_way_is_told_so(changes: dict[str, object], sentence: str) -> None:
    with pytest.raises(OperatorError, match=sentence):
        trained(Trainer(Training(), Odd(**changes)))  # type: ignore[arg-type]


def test_a_task_without_classes_counts_accuracy_and_loss_only() -> None:
    trainer = Trainer(Training(), Odd(classes=0))
    metrics = trainer.evaluate(trained(trainer).weights)
    assert metrics.samples == 20
    assert metrics.f1 is metrics.auroc is metrics.calibration_error is None


def test_a_tasks_own_metrics_are_judged_on_each_row() -> None:
    def above(outputs: Tensor, targets: Tensor) -> Tensor:
        return targets > 0

    trainer = Trainer(Training(), Odd(metrics={"above": above}))
    assert trainer.evaluate(trained(trainer).weights).own == {"above": 0.5}
    assert Counts.parse(trained(trainer).counts, 2, ["above"]).own == {"above": 10_000_000}


class Remembering(nn.Module):
    """Keeps a tensor of its first pass, as rotary embeddings do, and notes in which mode it was called."""

    modes: list[bool] = []  # noqa: RUF012 - the test looks at it

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 2)
        self._kept: Tensor | None = None

    def forward(self, values: Tensor) -> Tensor:
        self.modes.append(self.training)
        if self._kept is None:
            self._kept = torch.ones(2) * 2
        found: Tensor = self.layer(values) * self._kept
        return found


def test_judging_the_base_leaves_a_network_that_can_be_trained() -> None:
    Remembering.modes.clear()
    trained(Trainer(Training(batch_size=10), Odd(Remembering)))
    assert Remembering.modes == [False, True, True]


def test_a_stop_ends_the_judging_of_a_base_early() -> None:
    shard, calls, stop = digits(), list[int](), threading.Event()

    class Stopped(AnnTask):
        def inputs(self, features: Tensor) -> Tensor:
            calls.append(len(features))
            stop.set()
            return super().inputs(features)

    many = Shard(0, shard.training, shard.held_out.take(np.tile(np.arange(72), 100)))
    trainer = Trainer(Training(), Stopped(many))
    assert trainer.train(trainer.initial_model(), round=1, stop=stop) is None
    assert 1 <= len(calls) <= 4, "of 15 parts, those that other threads had begun"
