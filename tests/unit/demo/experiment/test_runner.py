"""The experiment runner: separate temporary clusters, cleanup, and progress output."""

import io
from pathlib import Path

import pytest
from rich.console import Console

from appliance.common.errors import OperatorError
from appliance.demo.experiment.runner import ExperimentRunner, ProgressReporter
from appliance.node.membership.cluster_init import ClusterPlan
from appliance.protocol.settings import Data


def test_temporary_runner_removes_its_clusters_on_exit() -> None:
    with ExperimentRunner.temporary(Data(), ProgressReporter(Console(file=io.StringIO()))) as runner:
        first, second = (runner.new_cluster(ClusterPlan(nodes=1))[0] for _ in range(2))
        assert first != second
        assert first.exists()
    assert not runner.directory.exists()


def test_progress_without_terminal_prints_only_log_lines() -> None:
    output = io.StringIO()
    with ProgressReporter(Console(file=output, width=80)) as reporter:
        reporter.step("a step", 1, 3)
        reporter.log("seed [0]: start")
    assert output.getvalue().endswith(" s  seed [0]: start\n")
    assert output.getvalue().count("\n") == 1


def test_missing_data_error_names_data_path(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"^data.path: .*$"):
        ExperimentRunner(
            Data(source="mnist", path=tmp_path / "none"), ProgressReporter(Console(file=io.StringIO())), tmp_path
        )
