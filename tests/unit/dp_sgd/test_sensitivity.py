"""One sample changes the clipped sum by at most 1, and never the way in which another sample is computed."""

import contextlib
import itertools
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from appliance.common.errors import OperatorError
from appliance.dp_sgd import book_keeping
from appliance.dp_sgd.allowed_operators import INDEXING
from appliance.dp_sgd.clipping import MAX_GRAD_NORM, SampleClipper
from appliance.dp_sgd.epoch import EpochPlan, UnitReader, train_epoch
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.tensors.backward_pass import compute_gradients
from appliance.tensors.module_snapshot import ModuleSnapshot
from tests.unit.dp_sgd.crafted import coupled_random

pytestmark = pytest.mark.slow


class Through(nn.Module):
    def __init__(self, function, layer=None):
        super().__init__()
        self.function = function
        self.layer = layer

    def forward(self, rows):
        return self.function(self, rows)


def cnn(*layers):
    torch.manual_seed(0)
    pooling = [nn.AdaptiveAvgPool2d(1), nn.Flatten()]
    return nn.Sequential(nn.Conv2d(2, 4, 3), nn.GroupNorm(2, 4), nn.ReLU(), *pooling, *layers, nn.Linear(4, 3))


def sample(value=None, label=1, size=6, dtype=torch.float32):
    image = torch.randn(1, 2, size, size, dtype=dtype)
    if value is not None:
        image[0, 0, 0, 0] = value
    return image, torch.tensor([label])


def clipped_sum(model, samples, batch_size=64):
    """Return the flat sum, the number of summed samples, and the number of forward passes."""
    passes = []

    def loss(inputs, target):
        passes.append(None)
        return nn.functional.cross_entropy(model(inputs), target)

    clipper = SampleClipper(model, loss, ModuleSnapshot(model), batch_size=batch_size)
    totals, losses = clipper.clip_and_sum_samples(samples)
    return torch.cat([total.flatten() for total in totals]).double(), len(losses), len(passes)


def path_dependent(_, rows):
    """Stands for weights that amplify a difference in rounding: each path gives other gradients."""
    is_real = rows.detach().abs().sum() > 100  # the probe's values are small
    sign = -1 if torch._C._functorch.is_functorch_wrapped_tensor(rows) else 1
    return torch.where(is_real, sign * rows, rows)


ODD_SAMPLES = {
    "ordinary": (sample, True),
    "NaN": (lambda: sample(torch.nan), False),
    "infinite": (lambda: sample(torch.inf), False),
    "bad label": (lambda: sample(label=7), False),
    "other size": (lambda: sample(size=9), True),
    "unusable size": (lambda: sample(size=1), False),
    "other dtype": (lambda: sample(dtype=torch.float64), False),
    "other layout": (lambda: (sample()[0].to(memory_format=torch.channels_last), torch.tensor([1])), True),
    "no tensor": (lambda: ("text", torch.tensor([1])), False),
    "unreadable": (lambda: None, False),
}


@pytest.mark.parametrize("batch_size", [1, 64])
@pytest.mark.parametrize("kind", ODD_SAMPLES)
def test_removing_any_sample_changes_the_sum_only_by_its_own_clipped_gradient(kind, batch_size):
    model = nn.Sequential(Through(path_dependent), *cnn())
    make, is_usable = ODD_SAMPLES[kind]
    others = [(10 * sample()[0], torch.tensor([0])) for _ in range(20)]
    odd = make()
    without, _, _ = clipped_sum(model, others, batch_size)
    alone, _, _ = clipped_sum(model, [odd], batch_size)

    for position in (0, 5, len(others)):
        whole, count, _ = clipped_sum(model, [*others[:position], odd, *others[position:]], batch_size)
        assert count == len(others) + is_usable
        assert (whole - without).norm() <= MAX_GRAD_NORM + 1e-4
        assert (whole - without - alone).norm() < 1e-4


def test_path_dependent_model_would_show_a_fallback():
    model = nn.Sequential(Through(path_dependent), *cnn())
    samples = [(10 * sample()[0], torch.tensor([0])) for _ in range(20)]
    assert (clipped_sum(model, samples)[0] - clipped_sum(model, samples, batch_size=1)[0]).norm() > 0.1


def tied():
    first, second = nn.Linear(4, 4), nn.Linear(4, 4)
    second.weight = first.weight
    return nn.Sequential(first, nn.Tanh(), second)


def remember(module, rows):
    module.last = rows.detach()
    return rows


def with_hook():
    layer = nn.Linear(4, 4)
    layer.weight.register_hook(lambda gradient: 9 * gradient)
    return layer


def with_masking_hook():
    layer = nn.Linear(4, 4)
    layer.weight.register_hook(lambda gradient: gradient * torch.tensor([1.0, 1.0, 1.0, -1.0]))
    return layer


def reverse_gradient(_, rows):
    if rows.requires_grad:
        rows.register_hook(torch.neg)
    return rows


def clamp_gradient(_, rows):
    if rows.requires_grad:
        rows.register_hook(lambda gradient: gradient.clamp(-1e6, 1e6))
    return rows


def with_saved_tensor_hooks(_, rows):
    with torch.autograd.graph.saved_tensors_hooks(torch.clone, torch.clone):
        return rows.tanh()


def clamp_gradient_of_node(_, rows):
    if rows.grad_fn is not None:
        rows.grad_fn.register_prehook(lambda gradients: (gradients[0].clamp(-1e6, 1e6),))
    return rows


class Identity(torch.autograd.Function):
    generate_vmap_rule = True

    @staticmethod
    def forward(rows):
        return rows.clone()

    @staticmethod
    def setup_context(*_):
        pass

    @staticmethod
    def backward(_, gradient):
        return gradient


def with_kept_view():
    layer = nn.Linear(4, 4)
    view = layer.weight.T
    return Through(lambda _, rows: rows @ view, layer)


def embed(module, rows):
    return rows + module.layer((rows[:, 0] > 0.5).long())


def attend(module, rows):
    sequence = module.layer(rows.view(1, 1, 2, 2))
    mask = torch.tensor([[False, False], [True, True]])
    masked = nn.functional.scaled_dot_product_attention(sequence, sequence, sequence, mask, 1e-12, scale=2.0)
    causal = nn.functional.scaled_dot_product_attention(masked, sequence, sequence, dropout_p=1e-12, is_causal=True)
    return (masked + causal).flatten(1)


def with_side_reference():
    layer = nn.Linear(4, 4)
    weight = layer.weight
    return Through(lambda _, rows: rows @ weight, layer)


@pytest.mark.parametrize(
    ("make_layer", "is_vectorized"),
    [
        (nn.Tanh, True),
        (tied, True),
        (lambda: nn.BatchNorm1d(4).eval(), True),
        (lambda: Through(lambda _, rows: rows - rows.mean(0) / 2), True),
        (lambda: Through(lambda _, rows: rows, nn.Linear(4, 4)), True),
        (lambda: Through(remember), True),
        (lambda: Through(lambda _, rows: rows if rows.sum() > 0 else -rows), False),
        (lambda: Through(lambda _, rows: rows + 0 * random.random()), False),
        (lambda: Through(lambda _, rows: rows + 0 * np.random.rand()), False),
        (lambda: Through(lambda _, rows: rows + 0 * torch.rand(4)), False),
        (lambda: Through(lambda _, rows: rows + 0 * torch.poisson(rows.detach())), False),
        (lambda: nn.Dropout(1e-12), True),
        (lambda: nn.LayerNorm(4), True),
        (lambda: nn.Sequential(nn.Linear(4, 4), nn.ReLU(inplace=True)), True),
        (lambda: Through(attend, nn.Linear(2, 2)), True),
        (lambda: Through(embed, nn.Embedding(2, 4).requires_grad_(requires_grad=False)), True),
        (lambda: Through(embed, nn.Embedding(2, 4)), False),
        (lambda: Through(embed, nn.Embedding(2, 4, max_norm=0.1).requires_grad_(requires_grad=False)), False),
        (with_side_reference, True),
        (with_hook, False),
        (with_masking_hook, False),
        (lambda: Through(clamp_gradient), False),
        (lambda: Through(clamp_gradient_of_node), False),
        (lambda: Through(lambda _, rows: Identity.apply(rows)), False),
        (lambda: Through(lambda _, rows: rows + Identity.apply(rows.detach())), False),
        (lambda: Through(lambda _, rows: rows + rows.prod()), False),
        (lambda: Through(lambda _, rows: rows.to(torch.complex64).abs()), False),
        (lambda: Through(lambda _, rows: torch.distributions.Normal(rows, 1.0).mean), False),
        (lambda: Through(lambda _, rows: rows if rows.requires_grad else rows.clone()), False),
        (lambda: Through(with_saved_tensor_hooks), False),
        (lambda: Through(lambda _, rows: rows.index_fill(1, (rows[0, :1] > 0.5).long(), 0.0)), False),
        (lambda: Through(reverse_gradient), False),
        (with_kept_view, False),
    ],
)
def test_vmap_is_used_only_where_it_gives_the_sum_of_single_samples(make_layer, is_vectorized):
    model = cnn(make_layer())
    samples = [sample(label=index % 3) for index in range(30)]
    total, count, passes = clipped_sum(model, samples)
    assert (passes < count) is is_vectorized
    torch.testing.assert_close(total, clipped_sum(model, samples, batch_size=1)[0], rtol=1e-3, atol=1e-4)


def test_global_gradient_hook_makes_samples_run_alone():
    with nn.modules.module.register_module_full_backward_hook(lambda *_: None):
        model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))
        keeper = book_keeping.BookKeeper(model, None, ModuleSnapshot(model), batch_size=64)
        assert keeper.plan((torch.rand(1, 8), torch.tensor([0]))) is None


def widen_range(module, rows):
    with torch.no_grad():
        module.layer.bias.clamp_(min=rows.abs().amax(0))
    return rows / module.layer.bias


def test_no_sample_reads_what_another_writes_to_a_trainable_parameter():
    model = nn.Sequential(Through(widen_range, nn.Linear(8, 8)), nn.Linear(8, 3))
    nn.init.ones_(model[0].layer.bias)
    others = [(torch.rand(1, 8), torch.tensor([0])) for _ in range(63)]
    odd = (torch.full((1, 8), 100.0), torch.tensor([0]))

    whole, _, _ = clipped_sum(model, [odd, *others])
    without, _, _ = clipped_sum(model, others)
    assert (whole - without).norm() <= MAX_GRAD_NORM + 1e-3


def test_error_that_the_model_catches_affects_only_its_own_sample():
    table = torch.rand(4, 8)

    def look_up(_, codes):
        rows = -table[:1]
        with contextlib.suppress(IndexError):
            rows = table[codes[:, 0].long()]
        return rows

    model = nn.Sequential(Through(look_up), nn.Linear(8, 3))
    samples = [(torch.tensor([[float(code)]]), torch.tensor([0])) for code in [9, *[1] * 63]]

    total, count, passes = clipped_sum(model, samples)
    assert passes < count == 64
    torch.testing.assert_close(total, clipped_sum(model, samples, batch_size=1)[0], rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(("padding", "value"), [("border", torch.nan), ("reflection", torch.nan), ("reflection", 3e38)])
def test_sample_with_a_bad_grid_is_omitted_and_crashes_nothing(padding, value):
    def warp(module, images):
        grid = module.layer(images.permute(0, 2, 3, 1))
        return nn.functional.grid_sample(torch.ones(1, 2, 6, 6), grid, padding_mode=padding, align_corners=False)

    model = nn.Sequential(Through(warp, nn.Linear(2, 2)), *cnn())
    nn.init.eye_(model[0].layer.weight)
    _, count, _ = clipped_sum(model, [sample(), sample(value), sample()])
    assert count == 2


def test_check_of_grids_repeats_no_checkpointed_pass():
    passes = []

    def warp(grid):
        passes.append(None)
        return nn.functional.grid_sample(torch.rand(1, 2, 6, 6), grid, padding_mode="border", align_corners=False)

    grid = torch.rand(1, 3, 3, 2, requires_grad=True)
    compute_gradients(checkpoint(warp, grid, use_reentrant=False).sum(), [grid])
    assert len(passes) == 2


def test_chunks_may_call_layers_in_another_order():
    passes = itertools.count()

    def run_both(module, rows):
        layers = reversed(module.layer) if next(passes) == 3 else module.layer
        return sum(layer(rows[:, : layer.in_features]) for layer in layers)

    model = cnn(Through(run_both, nn.ModuleList([nn.Linear(4, 4), nn.Linear(2, 4)])))
    samples = [sample() for _ in range(300)]
    total, _, _ = clipped_sum(model, samples)
    torch.testing.assert_close(total, clipped_sum(model, samples, batch_size=1)[0], rtol=1e-3, atol=1e-3)


INDEXED = {
    "gather": lambda row, index: row.gather(0, index),
    "index": lambda row, index: row[index],
    "index_put": lambda row, index: row.index_put((index,), row[:1]),
    "index_select": lambda row, index: row.index_select(0, index),
    "nll_loss_forward": lambda row, index: nn.functional.nll_loss(row[None], index, row.detach()),
    "nll_loss2d_forward": lambda row, index: nn.functional.nll_loss(row.view(1, 4, 1, 1), index.view(1, 1, 1)),
    "scatter": lambda row, index: row.scatter(0, index, 9.0),
    "scatter_add": lambda row, index: row.scatter_add(0, index, row[:1]),
}


@pytest.mark.parametrize("operator", sorted(INDEXING))
def test_no_index_of_an_allowed_operator_reaches_another_slot(operator):
    def compute_others(rows, index):
        rows = rows.clone().requires_grad_()
        outputs = torch.vmap(INDEXED[operator])(rows, torch.tensor([[0], [index], [0]]))
        (gradients,) = torch.autograd.grad(outputs.square().sum(), rows)
        return outputs[::2], gradients[::2]

    rows = torch.rand(3, 4)
    expected = compute_others(rows, 0)
    for index in range(-9, 9):
        with contextlib.suppress(IndexError, RuntimeError):
            torch.testing.assert_close(compute_others(rows, index), expected)


def test_chunks_may_reach_different_parameters():
    passes = itertools.count()
    layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
    model = cnn(Through(lambda _, rows: layers[int(next(passes) == 3)](rows), layers))
    samples = [sample() for _ in range(300)]

    total, count, _ = clipped_sum(model, samples)
    second_layer = total[-35:-15]  # the last layer has 15 parameters
    assert count == 300
    assert second_layer.any()


def test_no_sample_is_lost_if_a_model_skips_a_layer_in_some_passes():
    passes = itertools.count()
    model = cnn(Through(lambda module, rows: rows if next(passes) in (3, 5) else module.layer(rows), nn.Linear(4, 4)))
    _, count, _ = clipped_sum(model, [sample() for _ in range(300)])
    assert count == 300


def test_sample_fails_only_in_its_own_slot():
    """The index stands for one that rounding decides. If empty slots held copies, these would fail for the others."""

    def fail_in_last_slot(_, rows):
        if torch._C._functorch.is_batchedtensor(rows):
            last_slot = torch._C._functorch.get_unwrapped(rows)[-1]
            assert last_slot.max() < 50
        return rows

    model = nn.Sequential(Through(fail_in_last_slot), nn.Linear(1, 1))
    first_slot = SecureRandom(bytes)
    clipper = SampleClipper(model, lambda rows, _: model(rows), ModuleSnapshot(model), batch_size=64, rng=first_slot)
    _, losses = clipper.clip_and_sum_samples([(torch.full((1, 1), 99.0), torch.zeros(1))])
    assert len(losses) == 1


@pytest.mark.parametrize("dropout", [nn.Dropout(0.25), nn.Dropout(0.25, inplace=True), nn.Dropout2d(0.25)])
def test_each_sample_has_its_own_dropout_also_after_another_has_failed(dropout, monkeypatch):
    monkeypatch.setattr(SampleClipper, "_add_sample", lambda *_: [])
    monkeypatch.setattr(book_keeping, "secret_seed", lambda: next(seeds))
    model = nn.Sequential(nn.Conv2d(1, 400, 1, bias=False), dropout)
    nn.init.ones_(model[0].weight)
    scales = torch.linspace(1, 2, 400, dtype=torch.float64)

    def loss(inputs, target):
        return nn.functional.nll_loss(-(model(inputs).flatten() @ scales.float()).view(1, 1), target)

    results = []
    for first_label in (0, 7):
        seeds = itertools.count()
        samples = [(torch.ones(1, 1, 1, 1), torch.tensor([label])) for label in [first_label, *[0] * 63]]
        clipper = SampleClipper(model, loss, ModuleSnapshot(model), batch_size=64, rng=coupled_random())
        results.append(set(clipper.clip_and_sum_samples(samples)[1].tolist()))

    whole, others = results
    assert (len(whole), len(others)) == (64, 63)
    assert others < whole
    assert np.mean(list(whole)) == pytest.approx(scales.sum().item(), rel=0.02)


def run_epoch(model, dataset, noise=1.0):
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    plan = EpochPlan(steps=2, rate=1.0, rows=20, noise=noise)
    return train_epoch(
        model, optimizer, lambda: dataset, UnitReader(lambda each: [each]), nn.CrossEntropyLoss(), plan=plan
    )


def test_empty_epoch_adds_fresh_noise_and_leaves_the_generators():
    models = []
    for _ in range(2):
        torch.manual_seed(0)
        model = nn.Linear(100, 100, bias=False)
        nn.init.zeros_(model.weight)
        state = torch.get_rng_state()
        run_epoch(model, [])
        assert torch.get_rng_state().equal(state)
        assert model.weight.grad is None
        assert model.weight.std().item() == pytest.approx(2**0.5 / 20, rel=0.05)
        models.append(model)
    assert not models[0].weight.equal(models[1].weight)


def test_epoch_omits_bad_samples_and_ignores_pending_gradients():
    model = nn.Linear(2, 2)
    model.weight.grad = torch.full((2, 2), torch.nan)
    omissions = run_epoch(model, [(torch.ones(2), 1), (torch.ones(2), 7), None])
    assert (omissions.used, omissions.omitted) == (2, 4)
    assert model.weight.isfinite().all()


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(2), nn.BatchNorm1d(2, track_running_stats=False).eval()])
def test_epoch_refuses_batch_norm_that_uses_a_batchs_statistics(layer):
    with pytest.raises(OperatorError, match="BatchNorm"):
        run_epoch(layer, [])
