"""Compare two learning rates, and use the better model. In many editors, each ``# %%`` begins a notebook's cell."""

# %% This machine's node
import numpy as np

from p2pfl_node import Node

node = Node()  # P2PFL_CONFIG names its configuration
rates = {"small-steps": 0.0001, "large-steps": 0.003}

# %% Start two studies that differ in one setting
started = [row["study"] for row in node.studies()]
for name, rate in rates.items():
    study = {
        "name": name,
        "task": {"name": "ann", "data": "digits"},
        "training": {"learning_rate": rate},
        "rounds": {"last": 3, "interval_s": 0.0},
        # Two sites are enough for a round, though each can then calculate the other's update from the sum.
        "privacy": {"exchange": "sum", "trusted_sites": True},
    }
    if name not in started:
        node.start(study)

# %% The cluster trains one study at a time. A new cluster has one that never ends: it waits meanwhile.
others = [
    row["study"] for row in node.studies() if row["state"] in ("training", "waiting") and row["study"] not in rates
]
for name in others:
    node.pause(name)

# %% Watch them
for name in rates:
    for model in node.watch(name):
        print(f"{name}, version {model['version']}: {model['accuracy']:.1%} right answers", flush=True)

# %% Compare them. In a notebook, pandas.DataFrame(found) shows a table.
found = [row for row in node.studies() if row["study"] in rates]
for row in found:
    print(f"{row['study']}: version {row['best']} is the best, accuracy {row['accuracy']:.3f}, loss {row['loss']:.3f}")
best = max(found, key=lambda row: row["accuracy"])

# %% Let the better one read a digit. Draw another one!
drawn = """
    ..............
    ..##########..
    ..##########..
    .........##...
    .........##...
    ........##....
    .....#######..
    .....#######..
    .......##.....
    ......##......
    ......##......
    .....##.......
    .....##.......
    ..............
"""
weights = node.weights(best["study"])  # for PyTorch: model.load_state_dict(weights)
values = np.kron([[dot == "#" for dot in line] for line in drawn.split()], np.ones((2, 2))).ravel()  # 28 x 28 pixels
for layer in ("hidden1", "hidden2"):
    values = np.maximum(weights[f"{layer}.weight"] @ values + weights[f"{layer}.bias"], 0)
answer = (weights["output.weight"] @ values + weights["output.bias"]).argmax()
print(f"{best['study']} reads a {answer}")

# %% Let the others go on
for name in others:
    node.resume(name)
