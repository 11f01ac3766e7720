"""Attacks on secure aggregation. Each succeeds on individual updates, as a positive control for its failure on sums.

``python -m tests.security.attacks`` covers more records and settings.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest

from appliance.aggregation.serialization import parse_model
from appliance.protocol.settings import Data, Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.trainer import datasets
from appliance.trainer.privacy.study_setup import open_account
from appliance.trainer.trainer import Trainer
from tests.security.attacks.exchange import train
from tests.security.attacks.members import Experiment, infer_membership
from tests.security.attacks.traces import NAMES, Leakage, attack_diagnoses, attack_names, make_notes_task


@pytest.mark.parametrize(("attack", "patients"), [(attack_names, 300), (attack_diagnoses, 500)])
def test_sum_reveals_presence_of_value_but_not_its_site(
    attack: Callable[[Sequence[int], int], Leakage], patients: int
) -> None:
    results = [attack([patients] * 5, seed) for seed in range(4)]
    for result in results:
        assert result.in_update == (result.values, 0)
        # Occasionally the first Adam steps of two sites cancel out exactly.
        assert result.in_sum[0] >= result.values - 1
        assert result.in_sum[1] > 2 * result.values
        # A round that the site misses does expose its unique values: they are absent from that sum.
        assert result.by_differencing[0] >= result.unique - 1
    assert np.mean([result.attribution_accuracy for result in results]) == pytest.approx(1 / 4, abs=0.1)


def test_sum_allows_attribution_when_site_sizes_differ() -> None:
    """Positive control for attribution: a larger site moves the mean further."""
    assert attack_diagnoses((500, 100, 300, 900, 2700), seed=1).attribution_accuracy > 0.5


def test_sum_of_two_updates_reveals_each_to_other_site() -> None:
    assert attack_names([300, 300], seed=1).error < 1e-4
    assert attack_names([300, 300, 300], seed=1).error > 0.5


def test_masked_update_reveals_no_values() -> None:
    result = attack_names([300] * 5, seed=1)
    assert result.in_masked == (300, len(NAMES) - 300)  # every name appears to be present


def test_dp_noise_hides_which_names_update_contains(tmp_path: Path) -> None:
    """DP-SGD adds noise to every parameter, including those that no sample affects."""
    _, task = make_notes_task(np.random.default_rng(1), 300)
    study = Study("notes", rounds=Rounds(last=5), privacy=Privacy("sealed", epsilon=3.0))
    site = Trainer(Training(), task, account=open_account(tmp_path, "notes", None, study, task))
    model = site.initial_model()
    [update] = train([site], model)
    delta = update.delta(parse_model(model, site.layout))["embedding.weight"][: len(NAMES)]
    assert delta.any(1).all()


def test_sum_hides_which_site_holds_record(tmp_path: Path) -> None:
    images = datasets.load(Data(), tmp_path).training
    pairs = [infer_membership(images, Experiment(rows=230, epochs=5, rounds=1), seed) for seed in range(2)]
    assert np.mean([single.vs_other_site for single, _ in pairs]) > 0.08
    assert abs(np.mean([summed.vs_other_site for _, summed in pairs])) < 0.07
