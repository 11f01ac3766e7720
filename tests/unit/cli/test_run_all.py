"""``run --all`` starts the trainer, except with ``--no-trainer``, which leaves training to the user's programs."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster


class ExitedProcess:
    """A fake process that has exited successfully."""

    returncode = 0

    def wait(self, timeout: float | None = None) -> int:
        return 0

    def poll(self) -> int:
        return 0

    def terminate(self) -> None: ...

    def kill(self) -> None: ...


@pytest.mark.parametrize(("options", "trainers"), [([], 1), (["--trainer"], 1), (["--no-trainer"], 0)])
def test_run_all_starts_trainer_unless_disabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: list[str], trainers: int
) -> None:
    create_cluster(tmp_path / "c", ClusterPlan(nodes=2))
    started = []

    def start(command: Sequence[str], **_: Any) -> ExitedProcess:
        started.append(command[command.index("appliance.cli.main") + 1])
        return ExitedProcess()

    monkeypatch.setattr("appliance.demo.cluster.subprocess.Popen", start)
    result = CliRunner().invoke(main, ["run", "--all", str(tmp_path / "c"), *options])
    assert (result.exit_code, result.output) == (0, "")
    assert started == ["run", "run"] + ["trainer"] * trainers
