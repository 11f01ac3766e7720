"""Texts in the replicated state keep the bytes of release 0.2, and are reworded for display."""

from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error, stored_study_error


def test_study_error_is_reworded_for_display_but_not_for_storage():
    study = Study("s", rounds=Rounds(last=0))
    assert "the sites only judge a finished model" in stored_study_error(study, 3)
    assert "the sites only evaluate" in find_study_error(study)
