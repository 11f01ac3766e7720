"""Trains privately, records each step that really runs, and waits at the planned ones for the test's interruption.

Usage: python recorded.py RECORDS

Each site has a directory RECORDS/SITE. Its ``plan.json`` lists the numbers of the steps after which the script waits,
counted across restarts. It writes its process ID and the step to ``waiting``, and continues once that file is gone.
"""

import json
import os
import re
import sys
import time
from pathlib import Path

import torch
from torch import nn

from p2pfl_node import federate, train_private

ROWS = 400
BATCH_SIZE = 64


class Probe(nn.Module):
    """Each sample has the same large gradient for ``used``, and none for ``unused``, which gets only noise."""

    def __init__(self):
        super().__init__()
        self.used = nn.Parameter(torch.zeros(1))
        self.unused = nn.Parameter(torch.zeros(20_000))

    def forward(self, inputs):
        return 100 * self.used * inputs


def make_samples(records):
    yield torch.tensor(records["x"][0]), 0


def main():
    site = re.findall(r"/(node\d)/", os.environ["P2PFL_SITE"])[-1]
    records = Path(sys.argv[1], site)
    plan = json.loads((records / "plan.json").read_text())

    torch.manual_seed(0)
    model = Probe()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def record_step(epoch):
        step = {
            "epoch": epoch,
            "signal": BATCH_SIZE * model.used.grad.item(),
            "noise": BATCH_SIZE * model.unused.grad.std().item(),
            "first_noise": model.unused.grad[:4].tolist(),
        }
        with (records / "steps").open("a") as file:
            file.write(json.dumps(step) + "\n")

        number = len((records / "steps").read_text().splitlines())
        if number in plan:
            (records / "partial").write_text(json.dumps([os.getpid(), number]))
            (records / "partial").rename(records / "waiting")
            while (records / "waiting").exists():
                time.sleep(0.02)

    def evaluate(_):
        return {"loss": model.used.item()}

    for epoch in federate(model, evaluate, keep=[optimizer]):
        with optimizer.register_step_post_hook(lambda *_, epoch=epoch: record_step(epoch)):
            train_private(model, optimizer, make_samples, lambda outputs, _: outputs.sum(), batch_size=BATCH_SIZE)


if __name__ == "__main__":
    main()
