"""Invented cancer patients of five hospitals, which differ in size, case mix, prescribing and baseline hazard.

Survival follows a Weibull model with proportional hazards. Follow-up ends after two to eight years, or by dropout.
"""

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.csv
from numpy.typing import NDArray

SEED = 1
STAGES, THERAPIES = ("I", "II", "III"), ("standard", "new")
HAZARD_RATIOS = {"age": 1.03, "stage=II": 1.6, "stage=III": 2.9, "therapy=new": 0.7}
"""The true effects, by term."""

Columns = dict[str, NDArray[Any]]


class Hospital(NamedTuple):
    """The parameters of one hospital's patients.

    Attributes:
        stages: the share of each stage.
        new_therapy: the share of patients who get the new therapy.
        scale_months, shape: the Weibull baseline, for a patient of 65 in stage I with the standard therapy.
    """

    patients: int
    mean_age: float
    stages: tuple[float, float, float]
    new_therapy: float
    scale_months: float
    shape: float


HOSPITALS = (
    Hospital(1240, 61, (0.25, 0.40, 0.35), 0.55, 135, 1.3),
    Hospital(780, 64, (0.40, 0.40, 0.20), 0.45, 120, 1.2),
    Hospital(450, 67, (0.45, 0.35, 0.20), 0.35, 105, 1.1),
    Hospital(230, 58, (0.30, 0.45, 0.25), 0.50, 150, 1.4),
    Hospital(90, 70, (0.45, 0.35, 0.20), 0.30, 95, 1.0),
)


def generate_patients(number: int) -> Columns:
    """Generate the patients of one of ``HOSPITALS``, deterministically."""
    hospital, rng = HOSPITALS[number], np.random.default_rng((SEED, number))
    count = hospital.patients
    patients: Columns = {
        "age": rng.normal(hospital.mean_age, 10, count).clip(25, 95).round(),
        "stage": rng.choice(STAGES, count, p=hospital.stages),
        "therapy": np.array(THERAPIES)[(rng.random(count) < hospital.new_therapy).astype(int)],
    }
    log_hazard = design_matrix(patients) @ np.log(list(HAZARD_RATIOS.values())) - 65 * np.log(HAZARD_RATIOS["age"])
    death = hospital.scale_months * (rng.exponential(size=count) / np.exp(log_hazard)) ** (1 / hospital.shape)
    follow_up = np.minimum(rng.uniform(24, 96, count), rng.exponential(300, count))
    return {**patients, "months": np.ceil(np.minimum(death, follow_up)), "death": (death <= follow_up).astype(int)}


def design_matrix(patients: Columns) -> NDArray[np.float64]:
    """Return one column for each term of ``HAZARD_RATIOS``."""
    terms = (term.partition("=") for term in HAZARD_RATIOS)
    columns = [patients[name] == value if value else patients[name] for name, _, value in terms]
    return np.column_stack(columns).astype(np.float64)


def write_patients(patients: Columns, path: Path) -> None:
    """Write the patients as a CSV file."""
    pyarrow.csv.write_csv(pa.table(patients), path)
