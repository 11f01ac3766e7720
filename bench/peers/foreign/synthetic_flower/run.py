"""The run's parameters, and the report of its models to the benchmark."""

import json
import os
import time
from pathlib import Path

MEGABYTES = float(os.environ["P2PFL_BENCH_MB"])
SITES = int(os.environ["P2PFL_BENCH_SITES"])


def report_model(updates: int) -> None:
    """Report a global model and the number of updates in it, as one line in a single write."""
    with Path(os.environ["P2PFL_BENCH_MODELS"]).open("a") as file:
        file.write(json.dumps({"committed_at": time.time(), "updates": updates}) + "\n")
