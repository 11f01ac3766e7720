"""A small study of each type of task, its data, and the commands that run it in this process."""

import contextlib
import copy
import shutil
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

import joblib
import msgspec
import numpy as np
import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from PIL import Image

from appliance.aggregation.serialization import network_arrays, serialize_arrays
from appliance.cli.main import main
from appliance.common.ids import compute_digest
from appliance.config import template
from appliance.config.config import load
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.protocol.settings import Consensus, Data
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.study_file import load_study, render_study
from tests.end_to_end.flower.environments import OLDEST as FLOWER_PYTHON
from tests.ports import free_ports

CONFIG = ("--config", "cluster/node0/node.toml")
NODES = 3
MAX_SITES = 5
TRAINED = "trained"
"""As the value of ``initial``, it stands for the last model of the unchanged study."""

_CODE = Path(__file__).with_name("study_code")
_CLASSIFICATION = {"label": "y", "classes": ["no", "yes"], "numbers": ["a", "b"]}
_WIDE = {"hidden": [64, 64]}  # a sum compresses only tensors of 4,096 values or more
_BUILT_IN = {
    "digits": {"name": "ann", "data": "digits"},
    "network": {"name": "tabular", "options": _CLASSIFICATION | _WIDE},
    "regression": {"name": "tabular", "options": {"label": "cost", "numbers": ["a", "b"], "range": [-20, 20]} | _WIDE},
    "trees": {"name": "tabular", "options": _CLASSIFICATION | {"model": "trees"}},
    "images": {
        "name": "image-classification",
        "data": "images",
        "options": {"classes": ["a", "b"], "architecture": "shufflenet_v2_x0_5", "size": 16},
    },
    "statistics": {
        "name": "statistics",
        "kind": "analysis",
        "options": {"numbers": ["a"], "analyses": [{"method": "summary"}]},
    },
}
_WITH_CODE = {
    "plugin": ("--task", "small_task:make"),
    "custom-fit": ("--task", "small_task:make_custom_fit", "--bundle", _CODE / "task"),
    "script": ("--task", "train.py", "--bundle", _CODE / "script"),
    "flower": ("--flower", _CODE / "flower", "--python", FLOWER_PYTHON),
    "analysis": ("--template", "analysis"),
}
TASKS = (*_BUILT_IN, *_WITH_CODE)
ANALYSES = ("statistics", "analysis")


@dataclass(frozen=True)
class Outcome:
    """What ``simulate`` did. ``digest`` is that of the last model, or of an analysis's tables."""

    status: int
    output: str
    digest: str


def run(*words):
    """Run a command. A traceback fails the test. Like a new process, the next command imports the task again."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [*sys.path])
        try:
            return CliRunner().invoke(main, [str(word) for word in words], catch_exceptions=False)
        finally:
            sys.modules.pop("small_task", None)
            sys.modules.pop("analysis_analysis", None)


@contextlib.contextmanager
def workspace(folder):
    """Change to a directory with the sites' data and a cluster that is not running."""
    with contextlib.chdir(folder):
        for site in range(MAX_SITES):
            _write_table(site)
            _write_images(site)
        shutil.copytree(_CODE / "task", "code")
        Path("models").mkdir()
        _create_cluster()
        yield


def _write_table(site):
    lines = ["a,b,cost,days,y,z,ward,patient"]
    values = np.random.default_rng(site).normal(size=(200 + 70 * site, 3))
    for row, (a, b, error) in enumerate(values):
        y = "yes" if a + b + error > 0 else "no"
        z = "yes" if b > error else "no"
        ward = "pqrs"[int(abs(error + 2)) % 4]
        lines.append(f"{a:.3f},{b:.3f},{3 * a + error:.3f},{1 + row % 20},{y},{z},{ward},p{row // 2}")
    Path(f"{site}.csv").write_text("\n".join(lines) + "\n")


def _write_images(site):
    rng = np.random.default_rng(site)
    for number in range(30 + 8 * site):
        folder = Path(f"images{site}", "ab"[number % 2])
        folder.mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(0, 2000, (16, 16)) + number % 2 * 2000
        Image.fromarray(pixels.astype(np.uint16)).save(folder / f"p{number // 4}_{number}.png")


def _create_cluster():
    result = run("init", "cluster", "--base-port", free_ports(10 * NODES), "--accept-code", *_data("network", NODES))
    assert result.exit_code == 0, result.output

    for site, file in enumerate(node_files()):
        config = load(file)
        images = Data(source="images", path=Path(f"images{site}").absolute())
        digits = Data(shard=site, shards=NODES + 3 * site)  # of unequal sizes, so that weights matter
        config = replace(
            config,
            data=config.data | {"images": images, "digits": digits},
            studies=replace(config.studies, code=Path("code").absolute()),
            trainer=replace(config.trainer, threads=1),
            consensus=Consensus(heartbeat_interval_s=0.5, election_timeout_s=5.0),
        )
        file.write_text(template.render(config))


def node_files():
    return sorted(Path("cluster").absolute().glob("node*/node.toml"))


def _data(task, sites):
    if task == "digits":
        return ["--sites", sites]
    if task == "images":
        return [f"--data=images:images{site}" for site in range(sites)]
    return [f"--data=table:{site}.csv" for site in range(sites)]


def task_section(task):
    if task in _BUILT_IN:
        return {"data": "table"} | _BUILT_IN[task]
    if task == "flower" and not FLOWER_PYTHON.exists():
        pytest.skip("needs Flower: make setup-flower")

    file = Path(f"{task}.toml")
    if not file.exists():
        result = run("study", "new", task, *_WITH_CODE[task], "--data", "table", "--yes", *CONFIG)
        assert result.exit_code == 0, result.output
        assert not any(notice.rule.is_warning for notice in find_key_notices(load_study(file)))
    return tomllib.loads(file.read_text())["task"]


def build_study(task, changes):
    """Return a task's study with other values for some dotted keys, without validating it. None removes a key."""
    values = {"name": "small", "task": task_section(task)}
    if task in ANALYSES:
        values["privacy.exchange"] = "sum"
    else:
        values["rounds"] = {"last": 5 if task == "trees" else 2, "interval_s": 0.0, "watch": "loss"}
        values["aggregation.most_drop"] = 1.0
        values["privacy.exchange"] = "sealed"  # the cases that concern a sum ask for it
        values["privacy.trusted_sites"] = True  # trees need it for sealed updates

    content = {}
    for key, value in copy.deepcopy(values | changes).items():
        *sections, name = key.split(".")
        table = content
        for section in sections:
            table = table.setdefault(section, {})
        if value is None:
            table.pop(name, None)
        else:
            table[name] = value
    return msgspec.convert(content, Study)


def write_study(task, changes):
    """Write the file of ``build_study`` with its bundle and initial model, and return its path."""
    study = build_study(task, changes)
    if study.initial == TRAINED:
        study = replace(study, initial=str(_model_file(simulate_once(task, {}).digest)))
    if study.task.bundle and Path(f"{task}.bundle").exists():
        shutil.rmtree(f"{study.name}.bundle", ignore_errors=True)
        shutil.copytree(f"{task}.bundle", f"{study.name}.bundle")

    file = Path(f"{study.name}.toml")
    file.write_text(render_study(study))
    return file


def simulate(task, changes, sites=NODES):
    """Simulate with seeded noise. Otherwise any two private models, or any two models of trees, would differ."""
    file = write_study(task, changes)
    options = ("--python", FLOWER_PYTHON) if task == "flower" else ("--code", "code")
    sources = [f"--config={each}" for each in node_files()] if sites == NODES else _data(task, sites)
    noise = np.random.default_rng(0)
    models = []
    original = Simulation.run

    def recording_run(self, *arguments, **keywords):
        yield from original(self, *arguments, **keywords)
        models.append(bytes(self.last_model))

    with pytest.MonkeyPatch.context() as patch, joblib.parallel_config("sequential"):
        patch.setattr(SecureRandom, "_uniform", lambda _, count: 1 - noise.random(count))
        patch.setattr(SecureRandom, "integers", lambda _, count, bound: noise.integers(bound, size=count))
        patch.setattr(Simulation, "run", recording_run)
        patch.setattr(
            "appliance.trainer_jobs.runner.find_boundary", lambda *_: None
        )  # confinement needs another process
        result = run("simulate", file, *sources, *options)

    if result.exit_code:
        return Outcome(status=result.exit_code, output=result.output, digest="")

    if task in ANALYSES:
        return Outcome(status=0, output=result.output, digest=compute_digest(result.stdout.encode()))

    # A key that changes only the metadata or the server optimizer's state has not changed the predictions.
    digest = compute_digest(serialize_arrays(network_arrays(models[-1])))
    _model_file(digest).write_bytes(models[-1])
    return Outcome(status=0, output=result.output, digest=digest)


_outcomes = {}


def simulate_once(task, changes, sites=NODES):
    """Like ``simulate``, but reuse an earlier outcome in this workspace."""
    key = (Path.cwd(), build_study(task, changes).digest, sites)
    if key not in _outcomes:
        _outcomes[key] = simulate(task, changes, sites)
    return _outcomes[key]


def _model_file(digest):
    return Path("models", f"{digest.removeprefix('sha256:')}.safetensors")
