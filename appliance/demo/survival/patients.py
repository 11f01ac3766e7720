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
STAGES = ("I", "II", "III")
THERAPIES = ("standard", "new")
HAZARD_RATIOS = {"age": 1.03, "stage=II": 1.6, "stage=III": 2.9, "therapy=new": 0.7}
"""The true effects, by term."""
_BASELINE_AGE = 65

Columns = dict[str, NDArray[Any]]


class Hospital(NamedTuple):
    """The parameters of one hospital's patients.

    Attributes:
        stages: the fraction of patients in each stage.
        new_therapy: the fraction of patients who get the new therapy.
        scale_months, shape: the Weibull baseline, for a patient of 65 in stage I with the standard therapy.
    """

    patients: int
    mean_age: float
    stages: tuple[float, float, float]
    new_therapy: float
    scale_months: float
    shape: float


HOSPITALS = (
    Hospital(patients=1240, mean_age=61, stages=(0.25, 0.40, 0.35), new_therapy=0.55, scale_months=135, shape=1.3),
    Hospital(patients=780, mean_age=64, stages=(0.40, 0.40, 0.20), new_therapy=0.45, scale_months=120, shape=1.2),
    Hospital(patients=450, mean_age=67, stages=(0.45, 0.35, 0.20), new_therapy=0.35, scale_months=105, shape=1.1),
    Hospital(patients=230, mean_age=58, stages=(0.30, 0.45, 0.25), new_therapy=0.50, scale_months=150, shape=1.4),
    Hospital(patients=90, mean_age=70, stages=(0.45, 0.35, 0.20), new_therapy=0.30, scale_months=95, shape=1.0),
)


def generate_patients(number: int) -> Columns:
    """Generate the patients of one of ``HOSPITALS``, deterministically."""
    hospital = HOSPITALS[number]
    rng = np.random.default_rng((SEED, number))
    count = hospital.patients

    age = rng.normal(hospital.mean_age, 10, count).clip(25, 95).round()
    stage = rng.choice(STAGES, count, p=hospital.stages)
    gets_new_therapy = rng.random(count) < hospital.new_therapy
    standard, new = THERAPIES
    patients: Columns = {"age": age, "stage": stage, "therapy": np.where(gets_new_therapy, new, standard)}

    coefficients = np.log(list(HAZARD_RATIOS.values()))
    baseline = _BASELINE_AGE * np.log(HAZARD_RATIOS["age"])
    relative_hazard = np.exp(design_matrix(patients) @ coefficients - baseline)
    cumulative_baseline_hazard = rng.exponential(size=count) / relative_hazard
    months_to_death = hospital.scale_months * cumulative_baseline_hazard ** (1 / hospital.shape)

    months_to_study_end = rng.uniform(24, 96, count)
    months_to_dropout = rng.exponential(300, count)
    follow_up = np.minimum(months_to_study_end, months_to_dropout)
    months = np.ceil(np.minimum(months_to_death, follow_up))
    has_died = months_to_death <= follow_up
    return {**patients, "months": months, "death": has_died.astype(int)}


def design_matrix(patients: Columns) -> NDArray[np.float64]:
    """Return one column for each term of ``HAZARD_RATIOS``."""
    columns = []
    for term in HAZARD_RATIOS:
        name, _, category = term.partition("=")
        if category:
            columns.append(patients[name] == category)
        else:
            columns.append(patients[name])
    return np.column_stack(columns).astype(np.float64)


def write_patients(patients: Columns, path: Path) -> None:
    """Write the patients as a CSV file."""
    pyarrow.csv.write_csv(pa.table(patients), path)
