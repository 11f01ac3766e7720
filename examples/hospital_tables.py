"""Writes four hospitals' heart disease tables, each as HOSPITAL/patients.csv, into the current directory.

The rows are those of bench/hospitals, whose README has the credit. Only the column names and the codes are spelled out.
"""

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

for table in sorted(SOURCE.glob("*.csv")):
    rows = list(csv.DictReader(table.read_text(encoding="utf-8").splitlines()))

    Path(table.stem).mkdir(exist_ok=True)
    with Path(table.stem, "patients.csv").open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(NAMES.get(column, column) for column in rows[0])
        for row in rows:
            writer.writerow(CODES.get(column, {}).get(value, value) for column, value in row.items())
