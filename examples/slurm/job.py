"""One round of logistic regression on a compute host: job.py SHARD SHARDS.

submitter.py starts it in a directory with the base model. It needs neither the node nor its client.
"""

import json
import sys
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save_file
from sklearn.datasets import load_digits

VALIDATION_ROWS = 100
STEPS_PER_EPOCH = 50
LEARNING_RATE = 0.5

shard, shards = map(int, sys.argv[1:])
digits = load_digits()
site_images = digits.data[shard::shards] / 16
site_labels = digits.target[shard::shards]
images = site_images[:-VALIDATION_ROWS]
labels = site_labels[:-VALIDATION_ROWS]
validation_images = site_images[-VALIDATION_ROWS:]
validation_labels = site_labels[-VALIDATION_ROWS:]

work = json.loads(Path("work.json").read_text())
weights = load_file("base.safetensors")


def predict(rows: np.ndarray) -> np.ndarray:
    logits = rows @ weights["coef"] + weights["intercept"]
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    return odds / odds.sum(axis=1, keepdims=True)


probabilities = predict(validation_images)  # of the global model, so before training
true_class_probabilities = probabilities[np.arange(VALIDATION_ROWS), validation_labels]
loss = -np.log(true_class_probabilities).mean()
accuracy = np.mean(probabilities.argmax(axis=1) == validation_labels)
metrics = {"loss": float(loss), "accuracy": float(accuracy)}

one_hot_labels = np.eye(10)[labels]
for _ in range(STEPS_PER_EPOCH * work["epochs"]):
    errors = (predict(images) - one_hot_labels) / len(labels)
    weights["coef"] -= LEARNING_RATE * images.T @ errors
    weights["intercept"] -= LEARNING_RATE * errors.sum(axis=0)

save_file(weights, "trained.safetensors")
result = {"samples": len(labels), "metrics": metrics, "validation_samples": VALIDATION_ROWS}
Path("result.tmp").write_text(json.dumps(result))
Path("result.tmp").rename("result.json")  # last and atomically, so that a killed job leaves no result
