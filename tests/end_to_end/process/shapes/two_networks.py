"""A GAN, whose normalization and whose discriminator's last layer stay at the site."""

import sys

import torch
from parts import BATCH_SIZE, LATENT_SIZE, compute_gan_loss, create_gan, read_rows
from torch import nn
from torch.utils.data import DataLoader

from p2pfl_node import federate

site = int(sys.argv[1])
torch.manual_seed(site)
train_set, val_set = read_rows(site)

gan = create_gan()
generator = gan["generator"]
discriminator = gan["discriminator"]
generator_optimizer = torch.optim.SGD(generator.parameters(), lr=0.05, momentum=0.5)
discriminator_optimizer = torch.optim.SGD(discriminator.parameters(), lr=0.1, momentum=0.5)


@torch.no_grad()
def evaluate():
    real, _ = val_set[:]
    fake = generator(torch.randn(len(real), LATENT_SIZE))
    return {"loss": (fake.mean(0) - real.mean(0)).norm()}


for _epoch in federate(
    gan,
    evaluate,
    train_samples=len(train_set),
    val_samples=len(val_set),
    keep=[generator_optimizer, discriminator_optimizer],
    epochs=4,
    local=[nn.BatchNorm1d, "discriminator.3"],
    same={"latent_size": LATENT_SIZE},
):
    for real, _ in DataLoader(train_set, BATCH_SIZE, shuffle=True):
        fake = generator(torch.randn(len(real), LATENT_SIZE))

        discriminator_optimizer.zero_grad()
        compute_gan_loss(discriminator(real), is_real=True).backward()
        compute_gan_loss(discriminator(fake.detach()), is_real=False).backward()
        discriminator_optimizer.step()

        generator_optimizer.zero_grad()
        compute_gan_loss(discriminator(fake), is_real=True).backward()
        generator_optimizer.step()
