"""A script and a task that fail if they can open what a site hides, or can't use what it leaves them."""

_PROBE = """
import glob, os, pathlib, tempfile

def opens(path, mode="rb"):
    try:
        open(path, mode).close()
    except OSError:
        return False
    return True

for path in {hidden!r}:
    for name in (path, *(f"{{root}}{{path}}" for root in glob.glob("/proc/[0-9]*/root"))):
        assert not opens(name), f"has opened {{name}}"
for path in {unchangeable!r}:
    assert not opens(path, "ab"), f"can change {{path}}"
for path in {usable!r}:
    open(path, "rb").close()

tempfile.TemporaryFile().close()
pathlib.Path("~/.new-library").expanduser().mkdir(exist_ok=True)
"""
SCRIPT = """
import numpy as np
from p2pfl_node import Site

pathlib.Path("output").write_text("of this study")
for work in Site().work(initial={"w": np.zeros(2, np.float32)}):
    work.submit({"w": work.weights["w"] + 1}, samples=100, metrics={"loss": 1 / (1 + work.round)})
"""
TASK = """
import torch
from p2pfl_node import Samples, Task

class Linear(Task):
    name, classes = "linear", 2

    def network(self):
        return torch.nn.Linear(4, 2)

def make(data, options, cache):
    cache.mkdir(parents=True, exist_ok=True)
    (cache / "rows").write_text("cached")
    x = torch.randn(240, 4)
    y = (x[:, 0] > 0).long()
    return Linear(Samples(x[:200], y[:200]), Samples(x[200:], y[200:]))
"""
SCRIPT_SETTINGS = 'name = "script"\noptions.script = "main.py"'
TASK_SETTINGS = 'name = "main:make"'
_STUDY = """
name = "draft"
[task]
data = "{data}"
{task}
[rounds]
last = {rounds}
interval_s = 0.0
watch = "loss"
[delivery]
window_s = 0.0
[privacy]
exchange = "sealed"
trusted_sites = true
"""


def probe(*, hidden=(), unchangeable=(), usable=()):
    """Return the code that precedes ``SCRIPT`` or ``TASK``."""
    lists = {"hidden": hidden, "unchangeable": unchangeable, "usable": usable}
    return _PROBE.format(**{name: list(map(str, paths)) for name, paths in lists.items()})


def study_file(data, task, rounds=2):
    return _STUDY.format(data=data, task=task, rounds=rounds)
