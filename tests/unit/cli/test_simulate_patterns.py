"""``simulate`` with real processes, for two of the training patterns."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from tests.unit.site import training_patterns
from tests.unit.site.plain_fedavg import run_fedavg
from tests.unit.site.training_patterns import PATTERNS, ROUNDS, SAMPLES

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    shutil.copy(training_patterns.__file__, "train.py")
    for site, name in enumerate("ab"):
        Path(name).mkdir()
        Path(name, "site").write_text(str(site))


def invoke(*arguments):
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


def simulate(pattern):
    return invoke("simulate", "train.py", "--data=a", "--data=b", f"--rounds={ROUNDS}", "--json", "--", pattern)


def test_shared_average_gives_the_losses_of_fedavg():
    result = simulate("SharedAverage")
    assert result.exit_code == 0, result.output

    first, second = run_fedavg(PATTERNS["SharedAverage"]).losses
    expected = (SAMPLES[0] * first[-1] + SAMPLES[1] * second[-1]) / sum(SAMPLES)
    (curve,) = json.loads(result.stdout)["curves"].values()
    assert curve[str(ROUNDS)]["loss"] == pytest.approx(expected, abs=1e-4)


@pytest.mark.release
def test_metrics_from_the_loop_body_end_a_simulation_with_only_the_scripts_frames():
    result = simulate("ValidatedInTheBody")
    assert result.exit_code == 1
    assert "evaluate" in result.stderr.splitlines()[-1]
    assert 'File "train.py"' in result.stderr
    assert "federated_loop.py" not in result.stderr
