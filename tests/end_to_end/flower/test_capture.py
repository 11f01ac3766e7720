"""``study new --flower`` refuses by name what a study can't reproduce, and writes nothing then."""

import json
import re
import shutil
import tomllib

import pytest

from tests.end_to_end.flower.capture_helpers import new, run
from tests.end_to_end.flower.environments import CASES, LOGISTIC, NEWEST, OLDEST

REFUSED = {
    **{name: name for name in ("FedAdam", "FedYogi", "FedAdagrad", "FedMedian", "Krum", "FedTrimmedAvg", "QFedAvg")},
    **dict.fromkeys(("noise", "clipping", "loose-clipping"), "DifferentialPrivacyServerSideFixedClipping"),
    "own-noise": "Postprocessing",
    **dict.fromkeys(("filtering", "min-examples"), "Filtering"),
    "max-weight": "Capping",
    "parsing": "text host",
    "sampling": "--accept all-sites",
    "more-nodes": "min_available_nodes",
    "by-site": "lr depends on the site",
    "plateau": "lr depends on the results",
    "echo": "peer depends on the results",
    "early-stopping": "rounds.patience",
    "query": "query messages",
    "network": "tracker.invalid",
}


@pytest.mark.ci_cases("own-noise-Postprocessing", "max-weight-Capping", "network-tracker.invalid")
@pytest.mark.parametrize(("case", "cause"), REFUSED.items())
def test_app_is_refused_with_its_cause(tmp_path, case, cause):
    status, output = new(tmp_path, case, python=(OLDEST, NEWEST)[[*REFUSED].index(case) % 2])
    assert (status, cause in output) == (1, True), output
    assert not [*tmp_path.iterdir()]


@pytest.mark.ci_cases("plateau-lr")
@pytest.mark.parametrize(
    ("case", "key"), [("sampling", "all-sites"), ("plateau", "lr"), ("echo", "peer"), ("parsing", "host")]
)
def test_accepted_difference_is_recorded_and_the_replies_of_this_site_are_not(tmp_path, case, key):
    status, output = new(tmp_path, case, "--accept", key)
    assert status == 0, output
    plan = (tmp_path / "app.bundle" / "flower-plan.json").read_text()
    assert json.loads(plan)["accepted"] == [key]
    assert "secret" not in plan.lower()


@pytest.mark.release
def test_noise_in_a_last_round_that_no_message_shows_is_refused(tmp_path):
    status, output = new(tmp_path, "last-noise", "--run-config", "rounds=2")
    assert (status, "Postprocessing" in output) == (1, True), output


@pytest.mark.release
def test_server_momentum_is_identified_and_simulated(tmp_path):
    assert new(tmp_path, "FedAvgM")[0] == 0
    text = (tmp_path / "app.toml").read_text()
    expected = {"strategy": "fedavgm", "server_learning_rate": 0.7, "momentum": 0.6, "most_drop": 1.0}
    assert tomllib.loads(text)["aggregation"] == expected
    sites = [part for site in range(3) for part in ("--node-config", f"partition-id={site}")]
    (tmp_path / "app.toml").write_text(text.replace('sites = ["a", "b", "c", "d"]', ""))
    status, output = run(tmp_path, "simulate", "app.toml", "--python", OLDEST, "--rounds", "2", *sites)
    assert status == 0, output
    first, second = re.findall(r"\s[12] +(\d+\.\d{4})\s", output.partition("after round")[2])
    assert float(second) < float(first)


def new_from_copy(folder, last_line, *options):
    """Draft a study of an app whose ServerApp ends with one more line."""
    app = shutil.copytree(CASES, folder / "source", dirs_exist_ok=True)
    with (app / "regression_server.py").open("a") as file:
        file.write(f"    {last_line}\n")
    return new(folder, "FedAvg", *options, source=app)


def test_app_that_saves_to_an_absolute_path_is_recorded_and_leaves_the_file_unchanged(tmp_path):
    checkpoint = tmp_path / "checkpoint.npy"
    checkpoint.write_bytes(b"real")
    status, output = new_from_copy(tmp_path, f"np.save({str(checkpoint)!r}, np.ones(4))")
    assert status == 0, output
    assert checkpoint.read_bytes() == b"real"


@pytest.mark.release
def test_app_that_deletes_a_file_is_refused_unless_that_is_accepted(tmp_path):
    checkpoint = tmp_path / "checkpoint.npy"
    checkpoint.touch()
    deletion = f"import pathlib; pathlib.Path({str(checkpoint)!r}).unlink(missing_ok=True)"
    status, output = new_from_copy(tmp_path, deletion)
    assert (status, "--accept file-writes" in output, checkpoint.exists()) == (1, True, True), output

    status, output = new_from_copy(tmp_path, deletion, "--accept", "file-writes")
    assert (status, checkpoint.exists()) == (0, False), output


def test_app_with_a_module_that_flower_has_imported_is_refused(tmp_path):
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / "random.py").touch()
    status, output = new_from_copy(tmp_path, "import random")
    assert (status, "random.py" in output) == (1, True), output


@pytest.mark.release
def test_missing_package_and_unknown_config_key_are_named(tmp_path):
    status, output = run(tmp_path, "study", "new", "app", "--flower", LOGISTIC, "--python", OLDEST)
    assert (status, "sklearn" in output, "logistic_app.py, line" in output) == (1, True, True), output
    assert "flwr" in run(tmp_path, "study", "new", "app", "--flower", LOGISTIC)[1]
    assert "no key round" in new(tmp_path, "FedAvg", "--run-config", "round=1")[1]
