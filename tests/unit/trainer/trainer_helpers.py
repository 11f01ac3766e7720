"""What ``test_trainer.py`` shares with other tests."""

from pathlib import Path

from appliance.protocol.settings import Data
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Shard


def digits(number: int = 0, shards: int = 5) -> Shard:
    """Return a shard of the embedded digits."""
    return datasets.load(Data(shard=number, shards=shards), Path("unused"))
