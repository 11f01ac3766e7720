"""Prints an exported model's Dice for each validation scan, without a node: score.py MODEL DIRECTORY..."""

import sys
from statistics import mean

from pipeline import build_network, load_scans, score_scan
from safetensors.torch import load_file

model = build_network()
model.load_state_dict(load_file(sys.argv[1]))

scores = []
for directory in sys.argv[2:]:
    for scan in load_scans(directory, "validation"):
        _, dice = score_scan(model, scan)
        scores.append(dice)
        print(f"{scan['name']}  {dice:.6f}")
print(f"mean of {len(scores)} scans  {mean(scores):.6f}")
