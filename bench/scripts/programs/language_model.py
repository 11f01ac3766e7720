"""Trains a small transformer to predict the next character of the text in ``$P2PFL_DATA/samples.pt``."""

import argparse
import json
import os
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl_node import federate

BATCH_SIZE = 16
CHARACTERS = 128
WIDTH = 32


class LanguageModel(nn.Module):
    def __init__(self, context):
        super().__init__()
        self.characters = nn.Embedding(CHARACTERS, WIDTH)
        self.positions = nn.Parameter(torch.empty(context, WIDTH))
        nn.init.normal_(self.characters.weight, std=0.3)
        nn.init.normal_(self.positions, std=0.3)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CHARACTERS))

    def forward(self, text):
        mask = nn.Transformer.generate_square_subsequent_mask(text.shape[1])
        hidden = self.characters(text) + self.positions
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return self.head(hidden)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--personal-epochs", type=int, default=0)
    arguments = parser.parse_args()

    samples = torch.load(Path(os.environ["P2PFL_DATA"], "samples.pt"), weights_only=True)
    text, targets = samples["train"]
    val_text, val_targets = samples["validation"]

    torch.manual_seed(arguments.seed)
    model = LanguageModel(context=text.shape[1])
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3, betas=(0.9, 0.95), fused=True)
    steps = len(text) // BATCH_SIZE
    scheduler = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, max_lr=5e-3, total_steps=arguments.epochs * steps, pct_start=0.1, cycle_momentum=False
    )

    @torch.no_grad()
    def evaluate():
        model.eval()
        logits = torch.cat([model(batch) for batch in val_text.split(128)])
        return {"loss": cross_entropy(logits.flatten(0, 1), val_targets.flatten()).item()}

    loop = federate(
        model,
        evaluate,
        train_samples=len(text),
        val_samples=len(val_text),
        keep=[optimizer, scheduler],
        epochs=arguments.epochs,
        personal_epochs=arguments.personal_epochs,
    )
    for _ in loop:
        model.train()
        for batch in torch.randperm(len(text)).split(BATCH_SIZE)[:steps]:
            optimizer.zero_grad()
            cross_entropy(model(text[batch]).flatten(0, 1), targets[batch].flatten()).backward()
            optimizer.step()
            scheduler.step()

    print(json.dumps(evaluate()))


if __name__ == "__main__":
    main()
