"""``study new --flower --weights`` records an app that loads a pretrained file."""

import shutil

import numpy as np
import pytest

from appliance.common.ids import compute_digest
from appliance.study_setup.study_file import load_study
from tests.end_to_end.flower.capture_helpers import new, run
from tests.end_to_end.flower.environments import CASES, OLDEST, run_config_option

LOADING = """\
    import pathlib
    assert np.load(pathlib.Path(__file__).with_name("pretrained.npy")).tolist() == [1, 2]
    assert np.load("pretrained.npy").tolist() == [1, 2]
    np.save("pretrained.npy", np.zeros(2))
"""
RELATIVE_PATHS = """
assert open("pretrained.bin").read() == "pinned"
assert open("settings.yaml").read() == "bundled"
"""


@pytest.mark.release
def test_recording_sees_the_pinned_file_and_names_the_option_without_it(tmp_path):
    app = shutil.copytree(CASES, tmp_path / "source")
    np.save(app / "pretrained.npy", np.array([1, 2]))
    content = (app / "pretrained.npy").read_bytes()
    with (app / "regression_server.py").open("a") as file:
        file.write(LOADING)

    status, output = new(tmp_path, "FedAvg", source=app)
    assert (status, "--weights" in output) == (1, True), output

    status, output = new(tmp_path, "FedAvg", "--weights", app / "pretrained.npy", source=app)
    assert status == 0, output
    assert load_study(tmp_path / "app.toml").task.files == {"pretrained.npy": compute_digest(content)}
    assert (app / "pretrained.npy").read_bytes() == content


def test_initial_model_and_clients_find_pinned_and_bundled_files_by_relative_paths(tmp_path):
    app = shutil.copytree(CASES, tmp_path / "source")
    (app / "pretrained.bin").write_text("pinned")
    (app / "settings.yaml").write_text("bundled")
    for module in app.glob("*.py"):
        with module.open("a") as file:
            file.write(RELATIVE_PATHS)

    one_round = run_config_option({"case": "FedAvg", "rounds": 1})
    status, output = new(tmp_path, "FedAvg", "--weights", app / "pretrained.bin", *one_round, source=app)
    assert status == 0, output

    study = tmp_path / "app.toml"
    study.write_text(study.read_text().replace('sites = ["a", "b", "c", "d"]', ""))
    sites = [part for site in range(3) for part in ("--node-config", f"partition-id={site}")]
    status, output = run(tmp_path, "simulate", "app.toml", "--python", OLDEST, *sites)
    assert status == 0, output
