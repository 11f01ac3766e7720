"""One round of logistic regression on a compute host: job.py SHARD SHARDS.

submitter.py starts it in a directory with the base model. It needs neither the node nor its client.
"""

import json
import sys
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save_file
from sklearn.datasets import load_digits

VALIDATION_ROWS, STEPS_PER_EPOCH, LEARNING_RATE = 100, 50, 0.5

shard, shards = map(int, sys.argv[1:])
images, labels = (values[shard::shards] for values in load_digits(return_X_y=True))
images, validation_images = images[:-VALIDATION_ROWS] / 16, images[-VALIDATION_ROWS:] / 16
labels, validation_labels = labels[:-VALIDATION_ROWS], labels[-VALIDATION_ROWS:]
work, weights = json.loads(Path("work.json").read_text()), load_file("base.safetensors")


def predict(rows: np.ndarray) -> np.ndarray:
    logits = rows @ weights["coef"] + weights["intercept"]
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    return odds / odds.sum(axis=1, keepdims=True)


probabilities = predict(validation_images)  # of the global model, so before training
metrics = {
    "loss": float(-np.log(probabilities[np.arange(VALIDATION_ROWS), validation_labels]).mean()),
    "accuracy": float(np.mean(probabilities.argmax(axis=1) == validation_labels)),
}
for _ in range(STEPS_PER_EPOCH * work["epochs"]):
    errors = (predict(images) - np.eye(10)[labels]) / len(labels)
    weights["coef"] -= LEARNING_RATE * images.T @ errors
    weights["intercept"] -= LEARNING_RATE * errors.sum(axis=0)

save_file(weights, "trained.safetensors")
result = {"samples": len(labels), "metrics": metrics, "validation_samples": VALIDATION_ROWS}
Path("result.tmp").write_text(json.dumps(result))
Path("result.tmp").rename("result.json")  # last and atomically, so that a killed job leaves no result
