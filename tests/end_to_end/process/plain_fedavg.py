"""FedAvg of each script in ``shapes``, in plain PyTorch. It uses neither the product nor a library's trainer.

A site is a generator. It yields its model before the first round, and again after each round's training.
"""

import itertools

import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR, LambdaLR, StepLR
from torch.utils.data import DataLoader, DistributedSampler

from tests.end_to_end.process.shapes import parts
from tests.end_to_end.process.shapes.parts import BATCH_SIZE, TRAIN_SAMPLES, compute_gan_loss, compute_loss

ROUNDS = 4


def run_fedavg(train_site, local=()):
    """Return the initial model and each round's model, without frozen tensors and those with a prefix in ``local``."""
    sites, models, random_states = [], [], []
    for number in range(len(TRAIN_SAMPLES)):
        torch.manual_seed(number)
        sites.append(train_site(number))
        models.append(next(sites[-1]))
        random_states.append(torch.get_rng_state())

    history = [_copy_shared(models[0], local)]
    for _ in range(ROUNDS):
        mean = dict.fromkeys(history[-1], 0)
        for number, (site, model) in enumerate(zip(sites, models, strict=True)):
            model.load_state_dict(history[-1], strict=False)
            torch.set_rng_state(random_states[number])
            next(site)
            random_states[number] = torch.get_rng_state()

            for name, tensor in _copy_shared(model, local).items():
                mean[name] += tensor.double() * TRAIN_SAMPLES[number] / sum(TRAIN_SAMPLES)
        history.append({name: tensor.float() for name, tensor in mean.items()})
    return history


def _copy_shared(model, local):
    parameters = model.named_parameters()
    return {
        name: each.detach().clone() for name, each in parameters if each.requires_grad and not name.startswith(local)
    }


def _descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def _round_lengths(steps):
    return [(number + 1) * steps // ROUNDS - number * steps // ROUNDS for number in range(ROUNDS)]


def _shuffle_by_epoch(rows, epoch):
    sampler = DistributedSampler(rows, num_replicas=1, rank=0)
    sampler.set_epoch(epoch)
    return DataLoader(rows, BATCH_SIZE, sampler=sampler)


def steps(site):
    rows, _ = parts.read_rows(site)
    batches = itertools.cycle(zip(*(tensor.split(BATCH_SIZE) for tensor in rows.tensors), strict=True))
    total = 14 + 4 * site
    model = parts.create_network()
    optimizer = SGD(model.parameters(), lr=0.05, momentum=0.9)
    scheduler = CosineAnnealingLR(optimizer, total)
    yield model

    for length in _round_lengths(total):
        for batch in itertools.islice(batches, length):
            _descend(optimizer, compute_loss(model, batch))
            scheduler.step()
        yield model


def two_networks(site):
    rows, _ = parts.read_rows(site)
    gan = parts.create_gan()
    generator, discriminator = gan.values()
    generator_optimizer = SGD(generator.parameters(), lr=0.05, momentum=0.5)
    discriminator_optimizer = SGD(discriminator.parameters(), lr=0.1, momentum=0.5)
    while True:
        yield gan
        for real, _ in DataLoader(rows, BATCH_SIZE, shuffle=True):
            fake = generator(torch.randn(len(real), parts.LATENT_SIZE))
            real_loss = compute_gan_loss(discriminator(real), is_real=True)
            fake_loss = compute_gan_loss(discriminator(fake.detach()), is_real=False)
            _descend(discriminator_optimizer, real_loss + fake_loss)
            _descend(generator_optimizer, compute_gan_loss(discriminator(fake), is_real=True))


def resuming(site):
    rows, _ = parts.read_rows(site)
    model = parts.create_network()
    optimizer = SGD(model.parameters(), lr=0.05, momentum=0.9)
    scheduler = StepLR(optimizer, step_size=3, gamma=0.5)
    for epoch in itertools.count():
        if epoch % 2 == 0:
            yield model
        model[2].p = 0.05 * epoch
        for batch in DataLoader(rows, BATCH_SIZE, shuffle=True):
            _descend(optimizer, compute_loss(model, batch))
        scheduler.step()


def ddp(site):
    """One process, whose batch is those of both ranks together."""
    rows, _ = parts.read_rows(site)
    model = parts.create_network(dropout=0)
    optimizer = SGD(model.parameters(), lr=0.05, momentum=0.9)
    for epoch in itertools.count():
        yield model
        for batch in _shuffle_by_epoch(rows, epoch):
            _descend(optimizer, compute_loss(model, batch))


def accelerated(site):
    rows, _ = parts.read_rows(site)
    model = parts.create_network()
    optimizer = AdamW(model.parameters(), lr=0.02, eps=1e-3)
    scheduler = ExponentialLR(optimizer, gamma=0.9)
    while True:
        yield model
        batches = list(DataLoader(rows, BATCH_SIZE, shuffle=True))
        for start in range(0, len(batches), 2):
            losses = [compute_loss(model, batch) for batch in batches[start : start + 2]]
            _descend(optimizer, sum(losses) / 2)
            scheduler.step()


def hugging_face(site):
    """The trainer's defaults are a linear schedule, no weight decay, and gradients of at most norm 1."""
    batches = itertools.cycle(list(DataLoader(parts.Texts(TRAIN_SAMPLES[site], seed=site), BATCH_SIZE)))
    total = 10 + 2 * site
    model = parts.create_language_model().train()
    optimizer = AdamW(model.parameters(), lr=0.02, eps=1e-3, weight_decay=0)
    scheduler = LambdaLR(optimizer, lambda step: 1 - step / total)
    torch.manual_seed(site)
    yield model

    for length in _round_lengths(total):
        for batch in itertools.islice(batches, length):
            optimizer.zero_grad()
            model(**batch).loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
        yield model


def lightning_module(site):
    rows, _ = parts.read_rows(site)
    model = nn.ModuleDict({"network": parts.create_network(dropout=0)})
    optimizer = SGD(model.parameters(), lr=0.05, momentum=0.9)
    scheduler = CosineAnnealingLR(optimizer, ROUNDS)
    for epoch in itertools.count():
        yield model
        for batch in _shuffle_by_epoch(rows, epoch):
            _descend(optimizer, compute_loss(model["network"], batch))
        scheduler.step()
