"""Writes three banks' synthetic loan tables, bank0.csv to bank2.csv, into the current directory."""

import csv
import random
from pathlib import Path

JOBS = ["clerk", "smith", "farmer"]

for bank in range(3):
    rng = random.Random(bank)  # noqa: S311 - not a secret
    with Path(f"bank{bank}.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["customer", "income", "debt", "job", "repaid"])
        for customer in range(1500):
            income = rng.gauss(40 + 15 * bank, 15)
            debt = rng.expovariate(1 / 20)
            job = rng.choice(JOBS)

            job_bonus = 10 if job == "farmer" else 0
            score = income - 1.5 * debt + job_bonus + rng.gauss(0, 5)
            repaid = "yes" if score > 15 else "no"

            debt_cell = f"{debt:.1f}" if debt < 80 else ""
            writer.writerow([customer, f"{income:.1f}", debt_cell, job, repaid])
