"""The trainer: initial models, bit-reproducible training, stopping, and evaluation."""

import math
import subprocess
import sys
import threading

import msgspec
import numpy as np
import pytest
import safetensors.numpy
import torch

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import parse, serialize, serialize_arrays, state_name
from appliance.aggregation.strategies.fedavg import FedAvg
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import OperatorError, RemoteError
from appliance.protocol.model_metadata import MAX_LOSS, Metrics
from appliance.protocol.settings import Machine, Training
from appliance.trainer.datasets.shards import Examples, Shard
from appliance.trainer.image_tasks import Ann, AnnTask
from appliance.trainer.trainer import Trainer, TrainingResult
from appliance.trainer.training.optimizers import Adam
from tests.unit.trainer.trainer_helpers import digits

NEVER_STOP = threading.Event()


def ann(number: int = 0) -> AnnTask:
    """Return the paper's task on a shard of the embedded digits."""
    return AnnTask(digits(number))


def trained(trainer: Trainer, base: bytes, round_: int = 1) -> TrainingResult:
    """Return the result of an uninterrupted training."""
    result = trainer.train(base, round=round_, stop=NEVER_STOP)
    assert result is not None
    return result


def test_ann_architecture_matches_paper() -> None:
    layout = Trainer(Training(), ann()).layout
    assert {tensor.name: tensor.shape for tensor in layout} == {
        "hidden1.weight": (128, 784),
        "hidden1.bias": (128,),
        "hidden2.weight": (2096, 128),
        "hidden2.bias": (2096,),
        "output.weight": (10, 2096),
        "output.bias": (10,),
    }
    assert sum(int(np.prod(tensor.shape)) for tensor in layout) == 391_834
    assert list(layout) == sorted(layout, key=lambda tensor: tensor.name)


def test_initial_model_depends_only_on_seed() -> None:
    models = [Trainer(Training(seed=seed), ann(shard)).initial_model() for seed, shard in ((0, 0), (0, 3), (1, 0))]
    assert models[0] == models[1] != models[2]


def test_initial_model_does_not_change_global_rng_state() -> None:
    before = torch.get_rng_state()
    Trainer(Training(), ann()).initial_model()
    assert torch.equal(torch.get_rng_state(), before)


def test_initial_model_can_be_supplied() -> None:
    other = Trainer(Training(seed=7), ann()).initial_model()
    assert Trainer(Training(), ann()).initial_model(other) == other


def test_supplied_initial_model_is_stripped_of_strategy_state() -> None:
    trainer = Trainer(Training(), ann())
    network = trainer.initial_model()
    arrays = parse(network, trainer.layout)
    state = {state_name("first", name): np.ones_like(array) for name, array in arrays.items()}
    assert trainer.initial_model(serialize_arrays({**arrays, **state})) == network


@pytest.mark.parametrize(
    ("content", "problem"),
    [(b"no model", "not a model"), (math.nan, "not finite")],
)
def test_invalid_initial_model_is_rejected(content: bytes | float, problem: str) -> None:
    trainer = Trainer(Training(), ann())
    if isinstance(content, float):
        arrays = {tensor.name: np.full(tensor.shape, content, np.float32) for tensor in trainer.layout}
        content = serialize(arrays, trainer.layout)
    with pytest.raises(OperatorError, match=f"^initial: .*{problem}"):
        trainer.initial_model(content)


@pytest.mark.slow
def test_training_is_deterministic_and_depends_on_every_input() -> None:
    trainer = Trainer(Training(), ann())
    base = trainer.initial_model()
    first = trained(trainer, base)
    assert trained(Trainer(Training(), ann()), base) == first
    others = [
        trained(trainer, base, round_=2),
        trained(trainer, first.weights),
        trained(Trainer(Training(seed=1), ann()), base),
        trained(Trainer(Training(), ann(1)), base),
        trained(Trainer(Training(epochs=2), ann()), base),
        trained(Trainer(Training(batch_size=32), ann()), base),
        trained(Trainer(Training(learning_rate=2e-3), ann()), base),
    ]
    assert len({first.weights, *(other.weights for other in others)}) == len(others) + 1


def test_training_loop_is_bit_identical_to_plain_pytorch() -> None:
    """The reference uses PyTorch's optimizer on the same batches."""
    shard = digits()
    trainer = Trainer(Training(epochs=2, batch_size=50), AnnTask(shard))
    base = trainer.initial_model()
    network = Ann()
    arrays = parse(base, trainer.layout)
    network.load_state_dict({name: torch.from_numpy(array.copy()) for name, array in arrays.items()})
    optimizer = torch.optim.Adam(network.parameters(), lr=1e-3, fused=True)
    images = torch.from_numpy(shard.training.images).float() * (1 / 255)
    labels = torch.from_numpy(shard.training.labels).long()
    for epoch in range(2):
        order = torch.from_numpy(np.random.default_rng((0, 9, epoch, 0)).permutation(len(labels)))
        for indices in order.split(50):  # type: ignore[no-untyped-call]
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(network(images[indices]), labels[indices]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
    expected = {name: tensor.numpy() for name, tensor in network.state_dict().items()}
    assert trained(trainer, base, 9).weights == serialize(expected, trainer.layout)


def test_adam_matches_pytorch_adam() -> None:
    torch.manual_seed(0)
    ours, theirs = torch.nn.Linear(30, 20), torch.nn.Linear(30, 20)
    theirs.load_state_dict(ours.state_dict())
    adam = Adam(list(ours.parameters()), 1e-2)
    optimizer = torch.optim.Adam(theirs.parameters(), lr=1e-2, fused=True)
    slow = torch.optim.Adam([parameter.detach().clone() for parameter in ours.parameters()], lr=1e-2)
    for _ in range(50):
        gradients = [torch.randn_like(parameter) for parameter in ours.parameters()]
        for group in (theirs.parameters(), slow.param_groups[0]["params"]):
            for parameter, gradient in zip(group, gradients, strict=True):
                parameter.grad = gradient.clone()
        adam.step(gradients)
        optimizer.step()
        slow.step()
    for mine, fused, default in zip(
        ours.parameters(), theirs.parameters(), slow.param_groups[0]["params"], strict=True
    ):
        assert torch.equal(mine, fused)
        assert torch.allclose(mine, default, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
def test_fedavg_rounds_learn_digits() -> None:
    trainers = [Trainer(Training(epochs=2, batch_size=32), ann(number)) for number in range(5)]
    layout, model = trainers[0].layout, trainers[0].initial_model()
    accuracies = [trainers[0].evaluate(model).accuracy]
    for round_ in range(1, 5):
        mean = FedAvg(layout)
        for trainer in trainers:
            update = trained(trainer, model, round_)
            mean.add(flatten_arrays(parse_update(update.weights, layout)), update.samples)
        model = serialize(mean.result(), layout)
        accuracies.append(trainers[0].evaluate(model).accuracy)
    assert accuracies[0] < 0.3
    assert accuracies[-1] > 0.9


def test_accuracy_and_loss_match_direct_computation() -> None:
    trainer = Trainer(Training(), ann())
    update = trained(trainer, trainer.initial_model())
    network = Ann()
    arrays = parse(update.weights, trainer.layout)
    network.load_state_dict({name: torch.from_numpy(array.copy()) for name, array in arrays.items()})
    held_out = digits().held_out
    labels = torch.from_numpy(held_out.labels).long()
    with torch.no_grad():
        logits = network(torch.from_numpy(held_out.images).float() / 255)
    assert update.samples == trainer.samples == 288
    metrics = trainer.evaluate(update.weights)
    assert metrics.samples == 72
    assert metrics.accuracy == pytest.approx(float((logits.argmax(1) == labels).double().mean()))
    assert metrics.loss == pytest.approx(float(torch.nn.functional.cross_entropy(logits, labels)), rel=1e-5)


@pytest.mark.slow
def test_parallel_evaluation_is_bit_identical_to_serial(monkeypatch: pytest.MonkeyPatch) -> None:
    shard = digits()
    many = Shard(0, shard.training, shard.held_out.take(np.tile(np.arange(72), 60)))  # nine chunks
    thread_names = set[str]()

    def inputs(_: AnnTask, features: torch.Tensor) -> torch.Tensor:
        thread_names.add(threading.current_thread().name)
        return features / 255

    monkeypatch.setattr(AnnTask, "inputs", inputs)

    def evaluate(cores: int, threads: int = 1) -> tuple[Metrics, int]:
        monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(cores)))
        thread_names.clear()
        trainer = Trainer(Training(), AnnTask(many), Machine(threads=threads, device="cpu"))
        return trainer.evaluate(trainer.initial_model()), len(thread_names)

    serial, serial_threads = evaluate(cores=1)
    parallel, parallel_threads = evaluate(cores=64)
    assert serial == parallel
    assert serial_threads == 1
    assert 1 < parallel_threads <= 4
    try:
        assert evaluate(cores=64, threads=2)[1] == 1, "PyTorch's intra-op threads are used instead"
    finally:
        torch.set_num_threads(1)


def test_chunked_evaluation_gives_same_metrics() -> None:
    shard = digits()
    repeated = Shard(0, shard.training, shard.held_out.take(np.tile(np.arange(72), 20)))
    trainer, often = Trainer(Training(), AnnTask(shard)), Trainer(Training(), AnnTask(repeated))
    model = trainer.initial_model()
    whole, twenty_times = trainer.evaluate(model), often.evaluate(model)
    assert twenty_times.samples == 1440
    assert twenty_times.accuracy == whole.accuracy
    assert twenty_times.loss == pytest.approx(whole.loss)


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [4, 7])
def test_progress_rises_to_one_in_each_epoch(batch_size: int) -> None:
    trainer = Trainer(Training(epochs=2, batch_size=batch_size), ann())
    reported: list[tuple[int, float]] = []
    trainer.train(trainer.initial_model(), round=1, stop=NEVER_STOP, progress=lambda *step: reported.append(step))
    assert reported == sorted(reported)
    assert {epoch for epoch, _ in reported} == {0, 1}
    assert len(reported) == 2 * (288 // batch_size), "288 samples; a single leftover sample joins the last batch"
    assert {(0, 1.0), (1, 1.0)} <= set(reported)


def test_denormals_are_flushed_only_during_training() -> None:
    trainer = Trainer(Training(), ann())
    during: list[float] = []

    def a_denormal() -> float:
        return float(torch.tensor(2e-38) * 0.1)

    trainer.train(trainer.initial_model(), round=1, stop=NEVER_STOP, progress=lambda *_: during.append(a_denormal()))
    assert set(during) == {0.0}
    assert a_denormal() > 0


def test_training_stops_between_batches() -> None:
    trainer = Trainer(Training(batch_size=1), ann())
    stop = threading.Event()
    reported: list[float] = []

    def progress(_epoch: int, fraction: float) -> None:
        reported.append(fraction)
        stop.set()

    assert trainer.train(trainer.initial_model(), round=1, stop=stop, progress=progress) is None
    assert len(reported) == 1


def test_single_leftover_sample_is_trained_on() -> None:
    shard = digits()
    few = Shard(0, shard.training.take(np.arange(65)), shard.held_out)
    trainer = Trainer(Training(), AnnTask(few))
    assert trained(trainer, trainer.initial_model()).samples == 65


def test_divergence_error_names_learning_rate() -> None:
    trainer = Trainer(Training(learning_rate=1e30, epochs=3), ann())
    with pytest.raises(OperatorError, match=r"round 4 diverged.*training\.learning_rate.*1e\+30"):
        trainer.train(trainer.initial_model(), round=4, stop=NEVER_STOP)


def test_non_finite_loss_is_reported_as_maximum_loss() -> None:
    trainer = Trainer(Training(), ann())
    huge = {tensor.name: np.full(tensor.shape, 1e30, np.float32) for tensor in trainer.layout}
    metrics = trainer.evaluate(serialize(huge, trainer.layout))
    assert metrics.loss == MAX_LOSS
    assert msgspec.json.decode(msgspec.json.encode(metrics), type=type(metrics)) == metrics


def test_strategy_state_in_model_does_not_affect_training_or_evaluation() -> None:
    trainer = Trainer(Training(), ann())
    base = trainer.initial_model()
    arrays = parse(base, trainer.layout)
    with_state = arrays | {state_name("first", name): np.full_like(array, 1e30) for name, array in arrays.items()}
    model = serialize_arrays(with_state)
    assert trainer.evaluate(model) == trainer.evaluate(base)
    assert trained(trainer, model) == trained(trainer, base), "the update has no state"
    with pytest.raises(RemoteError, match="tensors, and 6 are expected"):
        trainer.evaluate(safetensors.numpy.save(with_state | {"aggregation.third/w": np.zeros(1, np.float32)}))


def test_malformed_base_model_is_rejected() -> None:
    with pytest.raises(RemoteError, match="length is wrong"):
        Trainer(Training(), ann()).train(b"", round=1, stop=NEVER_STOP)


def test_thread_count_follows_machine_settings() -> None:
    before = torch.get_num_threads()
    try:
        Trainer(Training(), ann(), Machine(threads=2))
        assert torch.get_num_threads() == 2
    finally:
        torch.set_num_threads(before)


@pytest.mark.release
def test_training_imports_neither_torch_compiler_nor_torchvision() -> None:
    """They would use 150 MB of a node's memory budget of 400 MB."""
    script = (
        "import sys, threading; from pathlib import Path; from appliance.trainer.loading import task_loader; "
        "from appliance.trainer.trainer import Trainer; "
        "from appliance.protocol.settings import Data, TaskSettings, Training; "
        "trainer = Trainer(Training(), task_loader.load(TaskSettings(), Data(shards=5), Path('unused'))); "
        "trainer.train(trainer.initial_model(), round=1, stop=threading.Event()); "
        "sys.exit(' '.join({'torch._dynamo', 'torch._inductor', 'sympy', 'torchvision'} & set(sys.modules)) or None)"
    )
    subprocess.run([sys.executable, "-W", "error", "-c", script], check=True)


def test_one_training_and_one_validation_sample_are_enough() -> None:
    one = Examples(np.zeros((1, 28, 28), np.uint8), np.array([3], np.uint8))
    trainer = Trainer(Training(), AnnTask(Shard(0, one, one)))
    assert trainer.evaluate(trained(trainer, trainer.initial_model()).weights).samples == 1
