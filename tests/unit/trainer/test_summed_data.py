"""A script sums a changed dataset only with an operator's permission for that state."""

import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.trainer.programs.summed_data import SummedData


@pytest.fixture
def summed(tmp_path):
    def open_records(name, rows):
        (tmp_path / "rows.csv").write_text(rows)
        return SummedData(tmp_path / "trainer", Study(name), Data("table", tmp_path / "rows.csv"))

    open_records("first", "1").admit_script("", is_starting=False)
    return open_records


def test_rewritten_file_with_the_same_rows_needs_no_permission(summed):
    records = summed("second", "1")
    records.admit_script("", is_starting=False)
    assert not records.find_earlier()


def test_analysis_of_the_changed_rows_permits_no_script(summed):
    summed("analysis", "2").record()
    with pytest.raises(OperatorError, match="first"):
        summed("second", "2").admit_script("", is_starting=False)


def test_permission_covers_one_state_for_all_studies(summed):
    summed("second", "2").admit_script("allowed", is_starting=False)
    summed("second", "2").admit_script("allowed", is_starting=False)
    summed("third", "2").admit_script("", is_starting=False)
    with pytest.raises(OperatorError):
        summed("second", "3").admit_script("allowed", is_starting=False)
