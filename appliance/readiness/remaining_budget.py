"""Compares a study with what is left of a dataset's privacy budget. It reads only the ledgers."""

import math
import tempfile
from pathlib import Path

from appliance.common.errors import StateError
from appliance.config.config import Config
from appliance.protocol.metric_noise import SIZES_FRACTION
from appliance.protocol.study import Study
from appliance.readiness.participation import describe_remainder
from appliance.trainer.privacy.accounting import PrivacyPlan, full_budget_sigma
from appliance.trainer.privacy.ledger import Ledger, copy_ledgers
from appliance.trainer.privacy.ledger_entry import LedgerEntry
from appliance.trainer_jobs.trainer_directory import trainer_dir

_TOLERANCE = 0.01
"""The fraction of a study's budget that the estimate omits, so that a study that fits exactly gets no warning."""


def find_budget_shortage(study: Study, config: Config) -> str:
    """Return a warning if the budget does not cover a private study; otherwise an empty string."""
    source = trainer_dir(config) / "privacy"
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as copy:
        try:
            copy_ledgers(source, Path(copy))
            ledger = Ledger(Path(copy), study.task.data, config.data)
            entry = ledger.get(study.digest)
            cost = _estimate_cost(study) if entry is None else entry.exhausted()
            if ledger.budget is None or not ledger.limit_violation(study.digest, cost):
                return ""
        except StateError as error:
            return str(error.with_original_paths(str(source), copy))

    return (
        f"privacy.epsilon exceeds {describe_remainder(ledger.budget)}. This site may stop early or never train, while "
        "the others spend their budgets; refuse the study, or raise that limit"
    )


def _estimate_cost(study: Study) -> LedgerEntry:
    """Return the study's budget as one Gaussian release, because its real plan depends on the number of rows."""
    sigma = full_budget_sigma(study)
    noise = sigma / math.sqrt(1 - SIZES_FRACTION - _TOLERANCE)
    plan = PrivacyPlan(
        delta=study.privacy.delta, whole=sigma, rows=1, cases=1, rounds=1, steps=1, rate=1.0, noise=noise
    )
    entry = LedgerEntry.new(study.name, plan)
    return entry.with_charge(rounds=1) or entry
