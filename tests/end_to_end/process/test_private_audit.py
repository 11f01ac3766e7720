"""An audit of ``train_private`` with canary gradients (Nasr et al. 2023, "Tight Auditing of Differentially Private
Machine Learning").

A random half of the canaries is in the training set, and the attacker guesses which from the released model. Each
canary has its own coordinate, with its own noise, so one run gives many trials. The batch size exceeds the number of
persons, so the steps compose to one Gaussian mechanism, for which the attack's error rates give a nearly tight bound.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from scipy import optimize, stats

from tests.end_to_end.process.cluster import cli
from tests.end_to_end.process.forked_command import run_forked

pytestmark = pytest.mark.timeout(600)

SCRIPT = Path(__file__).with_name("private_scripts") / "canaries.py"
CANARIES = 6000
EPSILON = 3
DELTA = 1e-5
SIGNIFICANCE = 1e-4
"""The probability that the bound of one error rate is wrong."""


def bound_error_rate(is_wrong):
    """Return the upper limit of the Clopper-Pearson interval."""
    errors = is_wrong.sum()
    return stats.beta.ppf(1 - SIGNIFICANCE, errors + 1, len(is_wrong) - errors)


def audit(model_file, is_member):
    """Return a lower bound of epsilon. The first tenth of the canaries only chooses the attack's threshold."""
    scores = load_file(model_file)["scores"]
    is_trial = np.arange(CANARIES) >= CANARIES // 10
    guesses = scores > scores[~is_trial].mean()

    false_positives = bound_error_rate(guesses[is_trial & ~is_member])
    false_negatives = bound_error_rate(~guesses[is_trial & is_member])
    mu = stats.norm.isf(false_positives) + stats.norm.isf(false_negatives)
    if mu <= 0.001:
        return 0.0

    def excess_delta(epsilon):  # Dong, Roth and Su 2022, "Gaussian Differential Privacy"
        delta = stats.norm.cdf(mu / 2 - epsilon / mu) - np.exp(epsilon) * stats.norm.cdf(-mu / 2 - epsilon / mu)
        return delta - DELTA

    return optimize.brentq(excess_delta, 0, 200)


@pytest.mark.ci_cases("vmap")
@pytest.mark.parametrize(
    ("rows", "options"), [(1, ()), (1, ("--branch",)), (10, ())], ids=["vmap", "one_sample_at_a_time", "ten_rows"]
)
def test_audit_stays_below_the_reported_epsilon_and_exceeds_it_without_noise(tmp_path, rows, options):
    is_member = np.random.default_rng(0).random(CANARIES) < 0.5
    persons = np.tile(np.flatnonzero(is_member), rows)
    (tmp_path / "site.csv").write_text("\n".join(["person", *map(str, persons)]))
    (tmp_path / "held_out.csv").write_text("person\n0\n")

    # With one site, no other site's noise hides the canaries.
    data = ("--data", "table:site.csv", "--held-out", "held_out.csv", "--id", "person")
    privacy = ("--epsilon", EPSILON, "--batch-size", CANARIES)
    command = cli("simulate", SCRIPT, *data, *privacy, "--out", "private", "--", CANARIES, *options)
    result = run_forked(command, stderr=subprocess.STDOUT, cwd=tmp_path)
    assert result.returncode == 0, result.stdout
    reported = json.loads((tmp_path / "private/results.json").read_text())["epsilon"]
    with_noise = audit(tmp_path / "private/model.safetensors", is_member)

    # Outside a study, the same call clips, but adds no noise.
    variables = {"P2PFL_DATA": "site.csv", "P2PFL_HELD_OUT": "held_out.csv", "P2PFL_ID": "person"}
    alone = [sys.executable, SCRIPT, str(CANARIES), *options, "--out", "alone.safetensors"]
    subprocess.run(alone, cwd=tmp_path, env=os.environ | variables, check=True)
    without_noise = audit(tmp_path / "alone.safetensors", is_member)

    print(f"reported epsilon {reported:.2f}; lower bound {with_noise:.2f}, and {without_noise:.2f} without noise")
    assert reported / 4 < with_noise < reported <= EPSILON  # a blind attack would find 0
    assert without_noise > reported
