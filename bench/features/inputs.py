"""The generated data and the script of three sites. The large inputs are ten times the small ones."""

from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image

SITES = 3
SCALES = {"small": 1, "large": 10}
_ROWS = 5000
_IMAGES = 40
_NUMBERS = 17
_CATEGORIES = 5

SCRIPT = """\
import os, sys
from pathlib import Path
import pandas as pd
import torch
from torch import nn

is_plain = "P2PFL_DATA" not in os.environ
files = sorted(Path().glob("site?.csv")) if is_plain else [os.environ["P2PFL_DATA"]]
frame = pd.concat(map(pd.read_csv, files))
x = torch.tensor(frame.filter(regex="^x").to_numpy("float32"))
y = torch.tensor(frame.died.to_numpy())
# scaler

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(x.shape[1], 96), nn.ReLU(), nn.Linear(96, 2))
optimizer = torch.optim.Adam(model.parameters())
cut = len(x) // 5

def evaluate():
    return {"logits": model(x[:cut]), "targets": y[:cut]}

if is_plain:
    epochs = (evaluate() for _ in range(int(sys.argv[2])))
else:
    from p2pfl_node import federate
    epochs = federate(model, evaluate, train_samples=len(x) - cut, val_samples=cut, keep=[optimizer])
for _ in epochs:
    open(sys.argv[1], "a").close()
    for batch in (cut + torch.randperm(len(x) - cut)).split(128):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        optimizer.step()
"""
"""Its first argument is a file that it creates before each epoch. Without a site, it trains on the pooled rows."""
_SCALER = """\
sums = {"count": torch.tensor(len(x)), "total": x.sum(0)}
if not is_plain:
    from p2pfl_node import federated_sum
    sums = federated_sum(**sums)
x -= (sums["total"] / sums["count"]).float()
"""


def write_inputs(directory: Path, scale: int) -> None:
    """Write ``siteN.csv``, ``imagesN``, ``src/train.py`` and ``scaled/train.py``, and create ``began``."""
    rng = np.random.default_rng(scale)
    for site in range(SITES):
        _make_table(rng, _ROWS * scale).to_csv(directory / f"site{site}.csv", index=False)
        _write_images(rng, directory / f"images{site}", _IMAGES * scale)

    (directory / "began").mkdir()
    for name, text in {"src": SCRIPT, "scaled": SCRIPT.replace("# scaler", _SCALER)}.items():
        (directory / name).mkdir()
        (directory / name / "train.py").write_text(text)


def _make_table(rng: np.random.Generator, rows: int) -> pd.DataFrame:
    numbers = rng.normal(size=(rows, _NUMBERS)).round(2)
    frame = pd.DataFrame(numbers).add_prefix("x")
    for index in range(_CATEGORIES):
        frame[f"c{index}"] = rng.choice(["red", "green", "blue", "grey"], rows)

    risk = 0.6 * frame.x0 - 0.3 * frame.x1 * frame.x2 + 0.5 * (frame.c0 == "red")
    survived = rng.exponential(700 * np.exp(-risk))
    observed = rng.uniform(100, 1500, rows)
    frame["days"] = np.ceil(np.minimum(survived, observed)).astype(int)
    frame["died"] = (survived < observed).astype(int)
    return frame


def _write_images(rng: np.random.Generator, directory: Path, count: int) -> None:
    for index in range(count):
        folder = directory / "ab"[index % 2]
        folder.mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(256, size=(12, 16, 3), dtype=np.uint8)
        Image.fromarray(pixels).resize((640, 480)).save(folder / f"{index}.jpg")
