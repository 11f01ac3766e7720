"""Trains a first global model: the paper's had an accuracy of 91.03 % when its participants began to train."""

from pathlib import Path
from threading import Event

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, Training
from appliance.local.experiment.runner import ExperimentRunner
from appliance.local.paper_results import INITIAL_ACCURACY

MOST_PASSES = 100


def starting_model(laboratory: ExperimentRunner, data: Data, training: Training) -> Path:
    """Train a fresh network on one shard, one epoch after another, until the paper's initial accuracy is reached.

    It is judged on all held-out images. A node alone would have only a few hundred.

    Returns:
        the model's file, safetensors.

    Args:
        data: the shard. No participant may have the same one, so that no image is trained on twice.

    Raises:
        OperatorError: the accuracy is not reached.
    """
    # Imported here, because PyTorch takes seconds to import, and other commands don't need it.
    from appliance.trainer import datasets  # noqa: PLC0415
    from appliance.trainer.image_tasks import AnnTask  # noqa: PLC0415
    from appliance.trainer.shards import Shard  # noqa: PLC0415
    from appliance.trainer.trainer import Trainer  # noqa: PLC0415

    folder = laboratory.folder / "start"
    mine = datasets.load(data, folder)
    everything = datasets.load(msgspec.structs.replace(data, shard=0, shards=1), folder)
    trainer = Trainer(training, AnnTask(Shard(mine.number, mine.training, everything.held_out)))
    model = trainer.initial_model()
    for number in range(1, MOST_PASSES + 1):
        trained = trainer.train(model, round=number, stop=Event())
        assert trained is not None  # noqa: S101 - nothing stops it
        model = trained.weights
        if trainer.evaluate(model).accuracy >= INITIAL_ACCURACY:
            file = laboratory.folder / f"start-{training.seed}.safetensors"
            file.write_bytes(model)
            return file
    raise OperatorError(f"no starting model of {INITIAL_ACCURACY:.2%} after {MOST_PASSES} passes")
