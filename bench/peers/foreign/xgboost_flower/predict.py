"""Writes the best model's predictions for the validation and the test rows. The arguments are the sites' files."""

import sys

import numpy as np
import xgboost


def main() -> None:
    """Predict the rows of all sites, in order."""
    booster = xgboost.Booster(model_file="best.json")
    sites = [np.load(file) for file in sys.argv[1:]]
    predictions = {}
    for part in ("validation", "test"):
        features = np.concatenate([site[f"{part}_features"] for site in sites])
        predictions[part] = booster.predict(xgboost.DMatrix(features))
    np.savez("predictions.npz", **predictions)


if __name__ == "__main__":
    main()
