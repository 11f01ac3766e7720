"""What ``test_local_model.py`` shares with other tests."""

from pathlib import Path

import msgspec
import torch
from torch import nn

from appliance.common.ids import Digest
from appliance.protocol.settings import Rounds, Training
from appliance.protocol.study import Study
from appliance.trainer.personalization.local_training import LARGE_MODEL_BYTES
from appliance.trainer.personalization.store import EnsembleWeights, LocalModelStore
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer

STUDY = Study("sums", rounds=Rounds(last=6), training=Training(learning_rate=0.05, epochs=2, batch_size=16))
OLD_WEIGHTS = EnsembleWeights(0.9, [3.0, -3.0])


class Sums(Task):
    """Classifies whether the sum of three features is positive."""

    name = "sums"
    classes = 2

    def network(self) -> nn.Module:
        return nn.Linear(3, 2)


class SumRegression(Sums):
    """Regresses the sum of three features."""

    classes = 0

    def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return (outputs[:, 0] - targets).square().mean()


class Large(Sums):
    """Has frozen weights just over the size limit, and counts its training steps."""

    steps = 0

    def network(self) -> nn.Module:
        network = nn.Linear(3, 2)
        network.backbone = nn.Parameter(torch.zeros(LARGE_MODEL_BYTES // 4), requires_grad=False)
        return network

    def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        self.steps += outputs.requires_grad
        return super().loss(outputs, targets)


def samples(rows: int, seed: int = 0, kind: type[Task] = Sums) -> Samples:
    features = torch.randn(rows, 3, generator=torch.Generator().manual_seed(seed))
    sums = features.sum(1)
    return Samples(features, sums if kind is SumRegression else (sums > 0).long())


def store_as_earlier_release(directory: Path, global_digest: Digest) -> None:
    """Write the files of release 0.2, with an untrained local model."""
    trainer = Trainer(STUDY.training, Sums(samples(120), samples(40, 1)))
    model = LocalModelStore(directory).put_model(STUDY.name, trainer.initial_model())
    record = {"study": STUDY, "rows": trainer.data_digest, "model": model, "parts": {global_digest: OLD_WEIGHTS}}
    (directory / "own" / "sums.json.new").write_bytes(msgspec.json.encode(record))
    (directory / "own" / "sums.json.new").rename(directory / "own" / "sums.json")
