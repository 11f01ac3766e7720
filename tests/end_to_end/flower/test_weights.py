"""``study new --flower --weights`` records an app that loads a pretrained file."""

import shutil

import numpy as np

from appliance.common.ids import compute_digest
from appliance.config.study_file import load_study
from tests.end_to_end.flower.environments import CASES
from tests.end_to_end.flower.test_capture import new

LOADING = """\
    import pathlib
    assert np.load(pathlib.Path(__file__).with_name("pretrained.npy")).tolist() == [1, 2]
    assert np.load("pretrained.npy").tolist() == [1, 2]
    np.save("pretrained.npy", np.zeros(2))
"""


def test_recording_sees_the_pinned_file_and_names_the_option_without_it(tmp_path):
    app = shutil.copytree(CASES, tmp_path / "source")
    np.save(app / "pretrained.npy", np.array([1, 2]))
    content = (app / "pretrained.npy").read_bytes()
    with (app / "regression_server.py").open("a") as file:
        file.write(LOADING)

    status, output = new(tmp_path, "FedAvg", "--flower", app)
    assert (status, "--weights" in output) == (1, True), output

    status, output = new(tmp_path, "FedAvg", "--flower", app, "--weights", app / "pretrained.npy")
    assert status == 0, output
    assert load_study(tmp_path / "app.toml").task.files == {"pretrained.npy": compute_digest(content)}
    assert (app / "pretrained.npy").read_bytes() == content
