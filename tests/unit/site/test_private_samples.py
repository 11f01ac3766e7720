"""Ordinary mistakes in a script's samples are harmless, or found before a study."""

import functools

import numpy as np
import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.dp_sgd.clipping import SampleClipper
from appliance.dp_sgd.epoch import EpochPlan, UnitReader, train_epoch
from appliance.dp_sgd.noise_alone import NoiseAloneError
from appliance.site.pytorch.private_rules import find_modules
from appliance.site.pytorch.private_state import require_stateless
from appliance.tensors.module_snapshot import ModuleSnapshot

pytestmark = pytest.mark.slow

UNITS = [torch.randn(8, 6, generator=torch.Generator().manual_seed(seed)) for seed in range(8)]
OUTLIER = torch.full((8, 6), 9999.0).tril(-1)
WEIGHTS = torch.tensor([1.0, 50.0])


def run_step(model, units, make_samples, loss_fn=nn.functional.cross_entropy, noise=0.0):
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    reader = UnitReader(make_samples, find_modules(make_samples))
    plan = EpochPlan(steps=1, rate=1.0, rows=len(UNITS), noise=noise)
    return train_epoch(model, optimizer, lambda: units, reader, loss_fn, plan=plan)


def label(row):
    return int(row[0] > 0)


def plain(rows):
    return [(row, label(row)) for row in rows]


def mixed(rows):
    return [((row + rows[0]) / 2, torch.tensor([0.5, 0.5])) for row in rows]


def weighted_loss(outputs, target):
    return WEIGHTS[target] * nn.functional.cross_entropy(outputs, target)


scaler = nn.BatchNorm1d(6, affine=False, momentum=0.5)


def scaled_by_running_mean(rows):
    scaler(rows)
    return plain(rows - scaler.running_mean)


MISTAKES = {
    "standardized by the mean of the records": (lambda rows: plain((rows - rows.mean(0)) / rows.std(0)),),
    "standardized by a module's running mean": (scaled_by_running_mean,),
    "a flipped copy of each sample": (lambda rows: plain(rows) + plain(rows.flip(1)),),
    "the rare class five times": (lambda rows: [each for each in plain(rows) for _ in range(1 + 4 * each[1])],),
    "mixup": (mixed,),
    "sliding windows": (lambda rows: plain(rows[:, 0].unfold(0, 6, 1)),),
    "class weights by indexing": (plain, weighted_loss),
    "class weights as weight=": (plain, nn.CrossEntropyLoss(WEIGHTS, reduction="sum")),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_outlying_unit_changes_a_step_by_at_most_the_clipping_bound(name):
    steps = []
    for units in (UNITS, [OUTLIER, *UNITS]):
        torch.manual_seed(0)
        model = nn.Linear(6, 2)
        assert run_step(model, units, *MISTAKES[name]).used == len(units)
        steps.append(nn.utils.parameters_to_vector(model.parameters()))
    assert len(UNITS) * torch.dist(*steps) <= 1


def test_buffers_keep_no_extremes_of_the_records():
    model = nn.Linear(6, 2)
    model.register_buffer("highest", torch.zeros(6))
    hidden = {"model": model}

    def make_samples(rows):
        hidden["model"].highest.copy_(rows.amax(0))
        return [] if rows is OUTLIER else plain(rows)

    for units in ([*UNITS, OUTLIER], [OUTLIER]):
        run_step(model, units, make_samples)
        assert not model.highest.any()


def test_only_units_whose_samples_all_fail_count_as_failed():
    def fails_later(rows):
        yield from plain(rows)
        raise ValueError

    for make_samples in (fails_later, lambda _: []):
        run_step(nn.Linear(6, 2), UNITS, make_samples).failed.check()
    for make_samples in (lambda _: 1 / 0, lambda rows: (rows[:2], rows[:2]), lambda rows: [(rows[0], 7)]):
        with pytest.raises(NoiseAloneError):
            run_step(nn.Linear(6, 2), UNITS, make_samples).failed.check()


def growing_vocabulary():
    vocabulary = {}
    return lambda rows: [(torch.tensor(vocabulary.setdefault(label(rows[0]), len(vocabulary))), 0)]


def running_mean():
    seen = []
    return lambda rows: seen.append(rows) or plain(rows - torch.cat(seen).mean(0))


def mixup_with_the_previous_unit():
    seen = [torch.zeros(8, 6)]
    return lambda rows: seen.append(rows) or plain(rows + seen[-2])


def own_generator():
    generator = np.random.default_rng(0)
    return lambda rows: plain(rows + generator.normal())


@pytest.mark.parametrize("create", [growing_vocabulary, running_mean, mixup_with_the_previous_unit, own_generator])
def test_state_between_units_is_found(create):
    with pytest.raises(OperatorError, match="earlier units"):
        require_stateless(UnitReader(create()), UNITS)


@functools.cache
def load_table():
    torch.rand(3)  # as in building a pretrained network
    return torch.ones(6)


HARMLESS = {
    "cache": lambda rows: plain(rows * load_table()),
    "cache before augmentation": lambda rows: plain(rows * load_table() + torch.rand(6)),
    "global generators": lambda rows: plain(rows + torch.rand(6) + np.random.rand()),
    "fresh generator": lambda rows: plain(rows + np.random.default_rng().normal()),
    "state that is undone": scaled_by_running_mean,
    "failure": lambda _: 1 / 0,
}


@pytest.mark.parametrize("name", HARMLESS)
def test_caches_and_undecidable_functions_raise_no_alarm(name):
    require_stateless(UnitReader(HARMLESS[name], find_modules(HARMLESS[name])), UNITS)


def test_adapter_with_dropout_trains_in_chunks(monkeypatch):
    peft = pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    monkeypatch.setattr(SampleClipper, "_add_sample", None)
    config = transformers.GPT2Config(vocab_size=9, n_embd=8, n_layer=1, n_head=1, use_cache=False)
    model = peft.get_peft_model(transformers.GPT2Model(config), peft.LoraConfig(r=2, fan_in_fan_out=True)).train()

    def loss(inputs, _):
        return model(input_ids=inputs).last_hidden_state[..., 0].sum()

    clipper = SampleClipper(model, loss, ModuleSnapshot(model), batch_size=64)
    totals, losses = clipper.clip_and_sum_samples((torch.randint(9, (1, 16)), torch.zeros(1)) for _ in range(4))
    assert len(losses) == 4
    assert totals[1].any()


def test_adapter_trains_on_a_dictionary_with_an_attention_mask():
    peft = pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=9, initializer_range=0.5, **sizes)
    base = transformers.BertForSequenceClassification(config)
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, task_type="SEQ_CLS")).eval()
    start = {name: tensor.clone() for name, tensor in model.state_dict().items()}

    def train(padding):
        def make_samples(token):
            inputs = {"input_ids": torch.tensor([1, token, padding]), "attention_mask": torch.tensor([1, 1, 0])}
            yield transformers.BatchEncoding(inputs), token % 2

        model.load_state_dict(start)
        outcome = run_step(model, [2, 3, 4], make_samples, lambda out, y: nn.functional.cross_entropy(out.logits, y))
        assert (outcome.used, outcome.first_error) == (3, None)
        return torch.cat([tensor.flatten() for name, tensor in model.state_dict().items() if "lora_B" in name])

    assert train(padding=0).any()
    torch.testing.assert_close(train(padding=0), train(padding=8), rtol=0, atol=0)
