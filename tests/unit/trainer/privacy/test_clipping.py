"""Properties of the clipped sum, over random architectures."""

import copy
import random

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from appliance.dp_sgd.clipping import MAX_GRAD_NORM
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.datasets.shards import Examples, Shard
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.privacy.dp_sgd import PerSampleClipper
from appliance.trainer.privacy.noisy_statistics import PerSampleEvaluator
from appliance.trainer.tabular.task import RegressionTask, TabularTask
from appliance.trainer.task import Samples
from appliance.trainer.training.sample_isolation import is_builtin_mlp
from appliance.trainer.training.shared_tensors import Network
from tests import torchscript
from tests.unit.dp_sgd.crafted import coupled_random, craft_weights, distance
from tests.unit.trainer.privacy.clipping_helpers import Call, Remembering, embedding, linear, reentrant
from tests.unit.trainer.privacy.points import Points

pytestmark = pytest.mark.filterwarnings("ignore")  # from Opacus, and from checkpoints
ROWS = 8


def zeroed():
    layer = linear()
    nn.init.zeros_(layer.weight)
    return layer


def tied():
    first, second = linear(), linear()
    second.weight = first.weight
    return nn.Sequential(first, nn.Tanh(), second)


OPACUS_LAYERS = [
    linear,
    zeroed,
    tied,
    nn.Tanh,
    lambda: nn.LayerNorm(4),
    lambda: linear().requires_grad_(requires_grad=False),
    lambda: Call(linear(), lambda layer, rows: layer(layer(rows).tanh())),
    lambda: Call(nn.Linear(2, 2), lambda layer, rows: layer(rows.unflatten(1, (2, 2))).flatten(1)),
    lambda: Call(nn.Conv1d(1, 1, 3, padding=1), lambda layer, rows: layer(rows[:, None])[:, 0]),
    lambda: embedding(sparse=True),
    lambda: Call(linear(), reentrant),
]
ALL_LAYERS = [
    *OPACUS_LAYERS,
    lambda: embedding(padding_idx=0),
    lambda: embedding(max_norm=0.1),
    lambda: Call(linear(), lambda layer, rows: layer(rows + rows.sum(0))),
    lambda: Call(linear(), lambda layer, rows: layer(rows) @ layer.weight),
    lambda: Call(linear(), lambda _, rows: rows),
    lambda: Call(linear(), lambda layer, rows: checkpoint(layer, rows, use_reentrant=False)),
    lambda: nn.utils.parametrizations.spectral_norm(linear()),
    lambda: torchscript.script(linear()),
    *(lambda way=way: Remembering(way) for way in Remembering.WAYS),
]


def random_task(seed, layers, dtype=torch.float32):
    torch.manual_seed(seed)
    rng = random.Random(seed)
    chosen = [layers[seed % len(layers)], *rng.choices(layers, k=rng.randrange(4)), rng.choice([linear, zeroed])]
    features = torch.randn(ROWS, 4) * torch.logspace(1, -1, ROWS)[:, None]
    return Points(features.to(dtype), nn.Sequential(*(make() for make in chosen)).to(dtype))


def builtin_task(seed):
    torch.manual_seed(seed)
    rng, labels = random.Random(seed), torch.arange(ROWS) % 2
    if not seed:
        examples = Examples(torch.randint(256, (ROWS, 28, 28), dtype=torch.uint8).numpy(), labels.byte().numpy())
        return AnnTask(Shard(0, examples, examples))
    options = {"label": "y", "numbers": ["a", "b"], "hidden": rng.choices([3, 8], k=rng.randrange(4))}
    data = Samples(torch.randn(ROWS, 2), labels if seed % 2 else 10 * torch.randn(ROWS))
    if seed % 2:
        return TabularTask(parse_options(options | {"classes": ["0", "1"]}), data, data, 0)
    return RegressionTask(parse_options(options), data, data, 0)


def flat(tensors):
    return torch.cat([each.detach().flatten() for each in tensors]).double()


def descend(network, totals):
    for parameter, total in zip(network.parameters, totals, strict=True):
        parameter.data.sub_(0.3 * total)


def assert_bounded(task, network, batch_size=1):
    """The first row adds exactly its own clipped gradient, also after zero-initialized layers have moved."""
    clipper, data = PerSampleClipper(task, network, batch_size=batch_size, raise_errors=True), task.training
    for _ in range(3):
        before = network.to_bytes()
        others, whole, alone = (
            clipper.clip_and_sum(data.features[rows], data.targets[rows])[0]
            for rows in (slice(1, None), slice(None), slice(1))
        )
        assert (flat(whole) - flat(others)).norm() <= MAX_GRAD_NORM + 1e-4
        assert (flat(whole) - flat(others) - flat(alone)).norm() < 1e-3
        assert network.to_bytes() == before
        descend(network, whole)


def assert_equals_opacus(task):
    opacus = pytest.importorskip("opacus")
    network, data = Network(task, 0), task.training
    clipper = PerSampleClipper(task, network, batch_size=64)
    for _ in range(2):
        module = copy.deepcopy(network.module)
        for each in module.modules():  # the same function, in a form that Opacus supports
            if getattr(each, "function", None) is reentrant:
                each.function = lambda layer, rows: layer(rows)
        parameters = [each for each in module.parameters() if each.requires_grad]
        optimizer = opacus.optimizers.DPOptimizer(
            torch.optim.SGD(parameters), noise_multiplier=0, max_grad_norm=MAX_GRAD_NORM, expected_batch_size=ROWS
        )
        task.loss(opacus.GradSampleModule(module, strict=False)(task.inputs(data.features)), data.targets).backward()
        optimizer.clip_and_accumulate()
        totals, _ = clipper.clip_and_sum(data.features, data.targets)
        torch.testing.assert_close(flat(totals), flat(each.summed_grad for each in parameters), rtol=1e-3, atol=1e-4)
        descend(network, totals)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3 * len(ALL_LAYERS)))
def test_one_row_changes_the_sum_by_at_most_the_bound(seed):
    task = random_task(seed, ALL_LAYERS, (torch.float32, torch.bfloat16, torch.float64)[seed // len(ALL_LAYERS)])
    assert_bounded(task, Network(task, 0), batch_size=1 if task.training.features.dtype == torch.bfloat16 else 64)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3 * len(OPACUS_LAYERS)))
def test_sum_equals_that_of_opacus(seed):
    assert_equals_opacus(random_task(seed, OPACUS_LAYERS))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(9))
def test_builtin_mlp_is_bounded_and_equals_opacus(seed, monkeypatch):
    monkeypatch.setattr(PerSampleClipper, "_add_sample", None)
    task = builtin_task(seed)
    with monkeypatch.context() as patch:  # Opacus supports no in-place activation
        patch.setattr(nn.functional, "relu", lambda rows, **_: rows.relu())
        if type(task) is not TabularTask:
            assert_equals_opacus(task)
    for first, last in ((1, 1), (1, 0), (1e20, 1e-20), (1e-24, 1e24), (1e30, 1e30)):
        network = Network(task, seed)
        network.parameters[0].data.mul_(first)
        network.parameters[-2].data.mul_(last)
        assert_bounded(task, network, batch_size=ROWS)


def classifier(classes):
    torch.manual_seed(0)
    data = Samples(3 * torch.randn(ROWS, 2), torch.arange(ROWS) % classes)
    task = TabularTask(
        parse_options({"label": "y", "numbers": ["a", "b"], "classes": [*range(classes)]}), data, data, 0
    )
    network = Network(task, 0)
    network.parameters[-1].data[0] += 3
    return task, network, PerSampleClipper(task, network, batch_size=ROWS)


@pytest.mark.parametrize(("classes", "tolerance"), [(2, 1e-6), (5, 0.05)])
def test_tabular_clipping_has_no_expected_gradient_at_the_true_probabilities(classes, tolerance):
    task, network, clipper = classifier(classes)
    for row in task.training.features.split(1):
        clipped = torch.stack([flat(clipper.clip_and_sum(row, label)[0]) for label in torch.arange(classes).split(1)])
        assert clipped.norm(dim=1).max() == pytest.approx(MAX_GRAD_NORM)
        assert (network.module(row).softmax(1).double() @ clipped).norm() < tolerance
        exact = flat(torch.autograd.grad(task.loss(network.module(row), torch.tensor([0])), network.parameters))
        assert torch.cosine_similarity(exact, clipped[0], dim=0) == pytest.approx(1)


def test_tabular_row_with_a_bad_label_does_not_change_the_clipping_of_others():
    task, network, clipper = classifier(3)
    features, targets = task.training.features, task.training.targets.clone()
    targets[0] = 7
    whole, others = (flat(clipper.clip_and_sum(features[start:], targets[start:])[0]) for start in (0, 1))
    assert (whole - others).norm() < 1e-5
    assert_bounded(task, network)


@pytest.mark.parametrize("first_label", [0, 7])
@pytest.mark.parametrize("width", [7, 50])
def test_crafted_weights_do_not_raise_the_sensitivity_of_a_builtin_mlp(width, first_label):
    torch.manual_seed(0)
    features, targets = torch.rand(512, 10), torch.randint(2, (512,))
    targets[0] = first_label
    data = Samples(features, targets)
    options = {"label": "y", "numbers": [*"abcdefghij"], "classes": [0, 1], "hidden": [width, width]}
    task = TabularTask(parse_options(options), data, data, 0)
    network = Network(task, 0)
    craft_weights(network.module)

    clipper = PerSampleClipper(task, network, batch_size=512, rng=coupled_random())
    whole, _ = clipper.clip_and_sum(features, targets)
    others, losses = clipper.clip_and_sum(features[1:], targets[1:])
    assert len(losses) == 511
    assert distance(whole, others) <= 1


@pytest.mark.parametrize("width", [7, 50])
def test_crafted_weights_do_not_let_a_row_change_other_rows_in_private_evaluation(width):
    torch.manual_seed(0)
    features = torch.rand(500, 10)
    data = Samples(features, torch.randint(2, (500,)))
    options = {"label": "y", "numbers": [*"abcdefghij"], "classes": [0, 1], "hidden": [width, width]}
    task = TabularTask(parse_options(options), data, data, 0)
    network = Network(task, 0).module.eval()
    craft_weights(network)

    evaluator = PerSampleEvaluator(task, torch.device("cpu"), 1, 32)
    evaluator._rng = coupled_random()
    whole = evaluator._run_network(network, features)
    assert whole[1:].equal(evaluator._run_network(network, features[1:]))


def test_modified_builtin_task_runs_per_sample():
    subclassed, patched = builtin_task(1), builtin_task(1)
    subclassed.__class__ = type("Mine", (TabularTask,), {})
    patched.inputs = lambda rows: rows - rows.mean(0)
    assert not any(map(is_builtin_mlp, (subclassed, patched)))
