"""Logistic regression. Of ``[training]``, it reads only the epochs and the learning rate."""

import numpy as np

from p2pfl_node import Site

with Site() as site:
    for work in site.work(initial={"w": np.zeros(4096, np.float32)}):
        number = int(work.site[-1])
        rows = 60 + 30 * number
        features = np.random.default_rng(number).normal(size=(rows, 8))
        labels = features[:, work.study["task"]["options"].get("column", 0)] > 0

        weights = np.array(work.weights["w"])
        scores = 1 / (1 + np.exp(-features @ weights[:8]))
        metrics = {"loss": -np.log(np.where(labels, scores, 1 - scores)).mean()}

        rate = 50 * work.epochs * work.study["training"]["learning_rate"]
        weights[:8] -= rate * features.T @ (scores - labels) / rows
        work.submit({"w": weights}, samples=rows, metrics=metrics, validation_samples=rows)
