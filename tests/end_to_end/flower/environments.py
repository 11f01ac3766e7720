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


def run_python(python, arguments, folder, variables=None):
    """Run an interpreter in a directory, and return what it prints. It must succeed."""
    environment = ENVIRONMENT | (variables or {})
    done = subprocess.run(
        [python, *arguments], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def flower_result(app, run_config, folder, *, python=NEWEST, variables=None, sites=4):
    """Return the final model of an app, without p2pfl-node. The app's own files are left in ``folder``."""
    arguments = [Path(__file__).with_name("reference.py"), app, json.dumps(run_config), "reference.npz", str(sites)]
    run_python(python, arguments, folder, variables)
    with np.load(folder / "reference.npz") as file:
        return dict(file)


def largest_difference(one, other):
    assert one.keys() == other.keys()
    return max(float(abs(np.asarray(one[name], np.float64) - np.asarray(other[name])).max()) for name in one)
