"""Writes four hospitals' heart disease tables, each as HOSPITAL/patients.csv, into the current directory.

The rows are those of bench/hospitals, whose README has the credit. The column names and the codes are spelled out.
The columns patient and year are invented: every fourth patient belongs to the second year.
"""

import argparse
import csv
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1] / "bench" / "hospitals"
NAMES = {
    "trestbps": "blood_pressure",
    "chol": "cholesterol",
    "thalach": "max_heart_rate",
    "oldpeak": "st_depression",
    "cp": "chest_pain",
    "fbs": "high_blood_sugar",
    "restecg": "resting_ecg",
    "exang": "exercise_angina",
    "label": "disease",
}
CODES = {
    "sex": {"0": "female", "1": "male"},
    "cp": {"1": "typical", "2": "atypical", "3": "non-anginal", "4": "asymptomatic"},
    "fbs": {"0": "no", "1": "yes"},
    "restecg": {"0": "normal", "1": "st-t", "2": "hypertrophy"},
    "exang": {"0": "no", "1": "yes"},
}

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--years", type=int, choices=(1, 2), default=2, help="the number of years to export")
years = parser.parse_args().years

for table in sorted(SOURCE.glob("*.csv")):
    rows = list(csv.DictReader(table.read_text(encoding="utf-8").splitlines()))
    columns = [NAMES.get(column, column) for column in rows[0]]

    Path(table.stem).mkdir(exist_ok=True)
    with Path(table.stem, "patients.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["patient", "year", *columns])
        for number, row in enumerate(rows, start=1):
            year = 2 if number % 4 == 0 else 1
            values = [CODES.get(column, {}).get(value, value) for column, value in row.items()]
            if year <= years:
                writer.writerow([f"{table.stem}-{number}", year, *values])
