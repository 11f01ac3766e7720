"""Compares the AUROC's interval from summed histograms with DeLong's on pooled predictions, and measures coverage."""

import argparse
import json
from statistics import NormalDist

import numpy as np
import pandas as pd
from scipy.special import expit
from scipy.stats import rankdata

from appliance.aggregation.counts import Counts
from appliance.node.summary.performance import build_performance
from bench import public_tables

TABLES = ("credit", "lending", "adult")
SITES = 5
RARE = 0.01
Z = NormalDist().inv_cdf(0.975)
# name: rows, and the fraction of them that are events
POPULATIONS = {"common": (800, 0.15), "rare": (10_000, 0.01), "few": (2000, 0.01)}
SEPARATION = 1.2
"""The difference of the classes' mean scores, in standard deviations. It gives an AUROC of 0.80."""


def delong(scores, is_event):
    """Return the AUROC and its 95 % interval from each row's score, with midranks (Sun and Xu 2014)."""
    events = int(is_event.sum())
    non_events = len(scores) - events
    ranks = rankdata(scores)
    event_placements = (ranks[is_event] - rankdata(scores[is_event])) / non_events
    other_placements = (ranks[~is_event] - rankdata(scores[~is_event])) / events

    auroc = event_placements.mean()
    error = np.sqrt(event_placements.var(ddof=1) / events + other_placements.var(ddof=1) / non_events)
    return auroc, max(auroc - Z * error, 0), min(auroc + Z * error, 1)


def count(log_odds, is_event):
    """Return one site's evaluation statistics."""
    logits = np.stack([np.zeros_like(log_odds), log_odds], axis=1)
    correct = int(((log_odds > 0) == is_event).sum())
    loss = float(np.logaddexp(0, np.where(is_event, -log_odds, log_odds)).mean())
    return Counts.of_classes(logits, is_event.astype(np.int64), correct, loss)


def estimate(log_odds, is_event, sites=1):
    """Return the summary's estimates from the sum of this many sites' statistics."""
    total = Counts.none(classes=2)
    for site in range(sites):
        total += count(log_odds[site::sites], is_event[site::sites])
    return build_performance("all", total.metrics(by_class=True), "binary", role="internal", sites=[]).estimates


def predictions(name, rng):
    """Return the log-odds of boosted trees on a table's rows, from three-fold cross-validation, and the labels."""
    from sklearn.ensemble import HistGradientBoostingClassifier  # noqa: PLC0415 - the tests need only the simulation
    from sklearn.model_selection import cross_val_predict  # noqa: PLC0415 - the tests need only the simulation

    source, label, _ = public_tables.TABLES[name]
    frame = public_tables.load(source).sample(frac=1, random_state=rng)
    labels = frame.pop(label)
    is_event = (labels == labels.value_counts().idxmin()).to_numpy()
    features = pd.get_dummies(frame).to_numpy(float)
    model = HistGradientBoostingClassifier(max_iter=50, random_state=0)
    return cross_val_predict(model, features, is_event, cv=3, method="decision_function"), is_event


def with_rare_events(log_odds, is_event):
    """Keep so few events that they are 1 % of the rows, and shift the predictions to that rate."""
    kept_events = round((~is_event).sum() * RARE / (1 - RARE))
    is_kept = ~is_event | (is_event.cumsum() <= kept_events)
    return log_odds[is_kept] + np.log(kept_events / is_event.sum()), is_event[is_kept]


def compare(log_odds, is_event):
    auroc = estimate(log_odds, is_event, SITES)["auroc"]
    ours = np.array([auroc.value, auroc.lower, auroc.upper])
    difference = np.abs(ours - delong(log_odds, is_event)).max()
    return {
        "rows": len(is_event),
        "events": int(is_event.sum()),
        "auroc": auroc.value,
        "lower": auroc.lower,
        "upper": auroc.upper,
        "difference": float(difference),
    }


def draw(rng, rows, prevalence):
    """Return the log-odds of a model that overstates the risk, and the labels."""
    is_event = rng.random(rows) < prevalence
    scores = rng.normal(size=rows) + SEPARATION * is_event
    calibrated = np.log(prevalence / (1 - prevalence)) + SEPARATION * (scores - SEPARATION / 2)
    return calibrated + 0.5, is_event


def coverage(rows, prevalence, runs, seed=0):
    """Return how many percent of the samples have an interval that contains the population's value, by metric."""
    rng = np.random.default_rng(seed)
    log_odds, is_event = draw(rng, 4_000_000, prevalence)
    is_predicted = log_odds > 0
    truth = {
        "auroc": NormalDist().cdf(SEPARATION / 2**0.5),
        "observed_expected": is_event.mean() / expit(log_odds).mean(),
        "sensitivity": is_predicted[is_event].mean(),
        "accuracy": (is_predicted == is_event).mean(),
    }

    covered = dict.fromkeys(truth, 0)
    for _ in range(runs):
        estimates = estimate(*draw(rng, rows, prevalence))
        for metric, value in truth.items():
            covered[metric] += bool(estimates[metric].lower <= value <= estimates[metric].upper)
    return {metric: 100 * hits / runs for metric, hits in covered.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=4000, help="simulated samples of each population")
    arguments = parser.parse_args()

    results = {}
    for name in TABLES:
        log_odds, is_event = predictions(name, np.random.default_rng(0))
        results[name] = compare(log_odds, is_event)
        results[f"{name} rare"] = compare(*with_rare_events(log_odds, is_event))
    for name, (rows, prevalence) in POPULATIONS.items():
        results[name] = coverage(rows, prevalence, arguments.runs)
    print(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
