"""Pretrains the initial global model. In Behera et al., it had 91.03 % accuracy before federated training began."""

from pathlib import Path
from threading import Event

import msgspec

from appliance.common.errors import OperatorError
from appliance.demo.experiment.runner import ExperimentRunner
from appliance.demo.paper_results import INITIAL_ACCURACY
from appliance.protocol.settings import Data, Training

MAX_EPOCHS = 100


def pretrain_initial_model(runner: ExperimentRunner, data: Data, training: Training) -> Path:
    """Train a new network on one shard, epoch by epoch, until it reaches the initial accuracy of Behera et al.

    The network is evaluated on the whole validation set, because a single node's part has only a few hundred images.

    Args:
        data: selects the shard. It must differ from every participant's, so that their training data does not overlap.

    Returns:
        the path of the model, a safetensors file.

    Raises:
        OperatorError: the accuracy was not reached.
    """
    # Imported lazily: PyTorch takes seconds to import, and other commands don't need it.
    from appliance.trainer import datasets  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.datasets.shards import Shard  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.image_tasks import AnnTask  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.trainer import Trainer  # noqa: PLC0415 - imports PyTorch (slow)

    cache_dir = runner.directory / "start"
    shard = datasets.load(data, cache_dir)
    all_data = msgspec.structs.replace(data, shard=0, shards=1)
    full_dataset = datasets.load(all_data, cache_dir)
    pretraining_shard = Shard(number=shard.number, training=shard.training, held_out=full_dataset.held_out)
    trainer = Trainer(training, AnnTask(pretraining_shard))

    model = trainer.initial_model()
    for epoch in range(1, MAX_EPOCHS + 1):
        trained = trainer.train(model, round=epoch, stop=Event())
        assert trained is not None  # noqa: S101 - the stop event is never set
        model = trained.weights
        if trainer.evaluate(model).accuracy >= INITIAL_ACCURACY:
            file = runner.directory / f"start-{training.seed}.safetensors"
            file.write_bytes(model)
            return file
    raise OperatorError(f"pretraining did not reach {INITIAL_ACCURACY:.2%} accuracy in {MAX_EPOCHS} epochs")
