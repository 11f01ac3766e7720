"""Splits a breast cancer trial into north.csv, south.csv and west.csv in the current directory.

The 686 patients are from the German Breast Cancer Study Group 2 (Schumacher et al. 1994), as provided by lifelines.
"""

from lifelines.datasets import load_gbsg2

SITES = ("north", "south", "west")
NAMES = {"cens": "event", "time": "days", "horTh": "therapy", "pnodes": "nodes"}

patients = load_gbsg2().rename(columns=NAMES)[["age", *NAMES.values()]]
for index, site in enumerate(SITES):
    patients[index :: len(SITES)].to_csv(f"{site}.csv", index=False)
