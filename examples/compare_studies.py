"""Compare two learning rates and use the better model. Many editors run each ``# %%`` block as a notebook cell."""

# %% Connect to the local node
import numpy as np

from p2pfl_node import Node

node = Node()  # P2PFL_CONFIG points to its configuration
rates = {"small-steps": 0.0001, "large-steps": 0.003}

# %% Start two studies that differ in one setting
started = [row["study"] for row in node.studies()]
for name, rate in rates.items():
    study = {
        "name": name,
        "task": {"name": "ann", "data": "digits"},
        "training": {"learning_rate": rate},
        "rounds": {"last": 3, "interval_s": 0.0},
        # Secure aggregation hides an update within one sum. The sites share row counts, metrics and update norms.
        "privacy": {"exchange": "sum", "site_metrics": "shared"},
    }
    if name not in started:
        node.start(study)

# %% Watch the training
for name in rates:
    for model in node.watch(name):
        print(f"{name}, version {model['version']}: accuracy {model['accuracy']:.1%}", flush=True)

# %% Compare them. In a notebook, pandas.DataFrame(results) shows a table.
results = node.compare(*rates)
best = results[0]
print(best["note"])  # whether the validation rows can tell the studies apart
for row in results:
    print(f"{row['study']}: version {row['best']} is the best, accuracy {row['value']:.3f}")

# %% See how the better model does at each site
for row in node.site_results(best["study"], best["best"]):
    print(f"{row['site']}: accuracy {row['accuracy']:.3f} on {row['held_out']} validation rows")

# %% Classify a digit with the better model. Try drawing a different one.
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
dots = np.array([list(line) for line in drawn.split()])
pixels = np.kron(dots == "#", np.ones((2, 2)))  # each dot becomes 2 x 2 of the 28 x 28 pixels

weights = node.weights(best["study"])  # for PyTorch: model.load_state_dict(weights)
values = pixels.ravel()
for layer in ("hidden1", "hidden2"):
    linear = weights[f"{layer}.weight"] @ values + weights[f"{layer}.bias"]
    values = np.maximum(linear, 0)
logits = weights["output.weight"] @ values + weights["output.bias"]
prediction = logits.argmax()
print(f"{best['study']} predicts {prediction}")
