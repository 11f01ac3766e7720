"""Federated logistic regression with scikit-learn: scikit_learn.py SHARD SHARDS."""

import sys

import numpy as np
from sklearn.datasets import load_digits
from sklearn.linear_model import SGDClassifier
from sklearn.metrics import f1_score, log_loss

from p2pfl_node import Site

VALIDATION_ROWS = 100

shard, shards = map(int, sys.argv[1:])
digits = load_digits()
site_images = digits.data[shard::shards] / 16
site_labels = digits.target[shard::shards]
images = site_images[:-VALIDATION_ROWS]
labels = site_labels[:-VALIDATION_ROWS]
validation_images = site_images[-VALIDATION_ROWS:]
validation_labels = site_labels[-VALIDATION_ROWS:]

# The default schedule starts with steps so large that a change in the last digit of a weight changes the result.
model = SGDClassifier(loss="log_loss", alpha=1e-4, learning_rate="constant", eta0=0.1, random_state=shard)
model.partial_fit(images, labels, classes=np.arange(10))
model.coef_ = np.zeros((10, 64))
model.intercept_ = np.zeros(10)


def weights() -> dict[str, np.ndarray]:
    """Return the coefficients, which the sites share."""
    return {"coef": model.coef_.astype(np.float32), "intercept": model.intercept_.astype(np.float32)}


def evaluate() -> dict[str, float]:
    predictions = model.predict(validation_images)
    return {
        "loss": log_loss(validation_labels, model.predict_proba(validation_images), labels=np.arange(10)),
        "accuracy": np.mean(predictions == validation_labels),
        "f1": f1_score(validation_labels, predictions, average="macro"),
    }


with Site() as site:
    for work in site.work(initial=weights()):
        model.coef_ = work.weights["coef"].astype(float)
        model.intercept_ = work.weights["intercept"].astype(float)
        metrics = evaluate()  # of the global model, so before training
        print(f"round {work.study_round}: global model accuracy on local data: {metrics['accuracy']:.1%}", flush=True)

        for _ in range(5 * work.epochs):
            model.partial_fit(images, labels)
        work.submit(weights(), samples=len(labels), metrics=metrics, validation_samples=len(validation_labels))
