"""The laboratory's clusters: made apart from each other, and gone afterwards."""

import io
from pathlib import Path

import pytest
from rich.console import Console

from appliance.common.errors import OperatorError
from appliance.common.settings import Data
from appliance.config.cluster_init import ClusterPlan
from appliance.local.experiment.runner import ExperimentRunner, ProgressReporter


def test_a_laboratory_is_gone_when_it_is_left() -> None:
    with ExperimentRunner.temporary(Data(), ProgressReporter(Console(file=io.StringIO()))) as laboratory:
        first, second = (laboratory.new_cluster(ClusterPlan(nodes=1))[0] for _ in range(2))
        assert first != second
        assert first.exists()
    assert not laboratory.directory.exists()


def test_progress_on_what_is_no_terminal_is_plain_lines() -> None:
    output = io.StringIO()
    with ProgressReporter(Console(file=output, width=80)) as reporter:
        reporter.step("a step", 1, 3)
        reporter.log("seed [0]: start")
    assert output.getvalue().endswith(" s  seed [0]: start\n")
    assert output.getvalue().count("\n") == 1


def test_data_that_is_not_there_is_one_sentence(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"^data.path: .*$"):
        ExperimentRunner(
            Data(source="mnist", path=tmp_path / "none"), ProgressReporter(Console(file=io.StringIO())), tmp_path
        )
