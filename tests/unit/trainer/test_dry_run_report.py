"""The report of a task's dry run shows whether training has an effect."""

import re

import pytest
from msgspec.structs import replace

from appliance.trainer.trainer import Trainer
from tests.unit.trainer.any_model_helpers import SETTINGS, CustomTask, with_batchnorm


@pytest.mark.parametrize(("rate", "is_unchanged"), [(0.1, False), (1e-60, True)])
def test_report_has_the_loss_before_and_after_and_warns_of_unchanged_weights(rate, is_unchanged):
    trainer = Trainer(replace(SETTINGS, learning_rate=rate), CustomTask(with_batchnorm))
    report = trainer.dry_run(trainer.initial_model())
    before, after = re.search(r"loss (\S+) before, (\S+) after", report).groups()
    assert before != after  # the statistics of BatchNorm change in any case
    assert ("changed no weight" in report) == is_unchanged
