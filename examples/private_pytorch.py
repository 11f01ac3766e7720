"""A PyTorch script with differential privacy, in a study that has an epsilon. digit_sites.py writes its data.

The script never opens the dataset. Its site draws the privacy units, and passes the records of one at a time.
To run it alone: P2PFL_DATA=a.npz P2PFL_PRIVACY_UNIT=index python private_pytorch.py
"""

import argparse

import torch
from torch import nn
from torch.utils.data import default_collate

from p2pfl_node import federate, steps_per_epoch, train_private

BATCH_SIZE = 64


def make_samples(records):
    """Yield the samples of one unit. The scaling is a constant, because no statistic of the site is private."""
    for image, label in zip(records["images"], records["labels"], strict=True):
        yield torch.tensor(image) / 255, int(label)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--lr", type=float, default=0.1)
    args = parser.parse_args()

    torch.manual_seed(0)  # for the initial model; the batches and the noise never come from a seed
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 10))  # the noise grows with the number of parameters
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
    steps = args.epochs * steps_per_epoch(batch_size=BATCH_SIZE)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=steps)
    loss_fn = nn.functional.cross_entropy

    @torch.no_grad()
    def evaluate(units):  # in a private study, only this site sees these numbers
        samples = [sample for records in units for sample in make_samples(records)]
        images, labels = default_collate(samples)
        logits = model(images)
        accuracy = (logits.argmax(1) == labels).float().mean()
        return {"loss": loss_fn(logits, labels), "accuracy": accuracy}

    for _epoch in federate(model, evaluate, keep=[optimizer, scheduler], epochs=args.epochs):
        train_private(model, optimizer, make_samples, loss_fn, batch_size=BATCH_SIZE, scheduler=scheduler)


if __name__ == "__main__":
    main()
