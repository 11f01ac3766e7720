"""The interpreters that ``make setup-flower`` creates, the apps, and Flower's own results."""

import json
import os
import subprocess
from pathlib import Path

import numpy as np

ROOT = Path(__file__).parents[3]
OLDEST, NEWEST = (ROOT / ".pythons" / f"flower-{name}" / "bin" / "python" for name in ("oldest", "newest"))
CASES, LOGISTIC = (Path(__file__).with_name("apps") / name for name in ("cases", "logistic"))
DIGITS = ROOT / "examples" / "flower"
ENVIRONMENT = {
    **os.environ,
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONDONTWRITEBYTECODE": "1",
}


def run_config_option(values):
    return "--run-config", " ".join(f"{key}={json.dumps(value)}" for key, value in values.items())


def flower_result(app, run_config, folder):
    """Return the final model of an app on four sites, without p2pfl-node."""
    command = [NEWEST, Path(__file__).with_name("reference.py"), app, json.dumps(run_config), "reference.npz"]
    done = subprocess.run(command, cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    with np.load(folder / "reference.npz") as file:
        return dict(file)


def largest_difference(one, other):
    assert one.keys() == other.keys()
    return max(float(abs(np.asarray(one[name], np.float64) - np.asarray(other[name])).max()) for name in one)
