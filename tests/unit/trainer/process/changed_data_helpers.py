"""What ``test_changed_data.py`` shares with other tests."""

from appliance.protocol.settings import Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from tests.unit.trainer.process.tables import TASK

STUDY = Study("s", task=TaskSettings(**TASK), training=Training(epochs=1), rounds=Rounds(last=2))
