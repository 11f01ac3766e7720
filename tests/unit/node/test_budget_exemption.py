"""Only a study that began before the upgrade continues outside the privacy budget of another name."""

from unittest.mock import Mock

import pytest

from appliance.common.errors import PrivacyError
from appliance.node.handlers.participant_jobs import ParticipantJobs
from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder


def run_round(path, *, data="alias", is_earlier=True, has_trained=True):
    trainer = Mock()
    trainer.run.return_value = None
    stores = {name: Mock() for name in ("evaluations", "encoder", "column_sums", "overlaps", "data_reports", "archive")}
    stores["epsilons"] = Mock()
    datasets = {"limited": Data("table", path, epsilon=1), "alias": Data("table", path)}
    models = Mock(**{"has.return_value": False})
    jobs = ParticipantJobs(
        trainer, models, Mock(), bytes, datasets=datasets, has_earlier_approval=lambda _: is_earlier, **stores
    )

    study = Study("s", task=TaskSettings("tabular", data=data))
    jobs.train(jobs.assign(WorkOrder("judge", 3, study.digest, study, has_trained=has_trained)))
    return trainer


def test_earlier_study_continues_with_a_warning(tmp_path, caplog):
    run_round(tmp_path).run.assert_called_once()
    assert "[data.limited]" in caplog.text


@pytest.mark.parametrize("difference", [{"is_earlier": False}, {"has_trained": False}, {"data": "limited"}])
def test_any_other_study_is_refused(tmp_path, difference):
    with pytest.raises(PrivacyError):
        run_round(tmp_path, **difference)
