"""Each site's results in ``simulate``: the table, ``--alone``, ``--json`` and ``--out``."""

import json
import os
import zipfile
from pathlib import Path

import pytest
from click.testing import CliRunner
from safetensors.numpy import load_file

from appliance.cli.main import main
from appliance.cli.simulate import comparison as simulation_comparison
from appliance.cli.simulate import directory as simulation_directory
from appliance.common.errors import OperatorError
from appliance.protocol.metrics import ACCURACY, AUROC, LOSS
from appliance.protocol.model_metadata import Metrics
from appliance.simulation.jobs.comparison import choose_tested_metric, compare_models
from appliance.simulation.jobs.kept_results import directory_names
from appliance.simulation.site_result import SiteResult
from appliance.trainer_jobs import runner
from appliance.trainer_jobs.child_process import child_worker

SCRIPT = """\
import os, pathlib
import numpy as np
from p2pfl_node import Site

data = pathlib.Path(os.environ["P2PFL_DATA"])
step = float((data / "step").read_text())
for work in Site().work(initial={"w": np.zeros(2)}):
    w = work.weights["w"]
    metrics = {"loss": float(w[0] + step / 100)}
    work.submit({"w": w + step * work.epochs}, samples=2000, metrics=metrics, validation_samples=int(step * 100))

pathlib.Path("last.txt").write_text(f"{step} {w[0]:.1f}")
os.symlink("last.txt", "inner")
os.symlink(data / "step", "outer")
os.symlink(data, "data")
assert not (data / "fail").exists()
"""
PERSONAL_SCRIPT = """\
import os, pathlib, torch
from p2pfl_node import federate

step = float(pathlib.Path(os.environ["P2PFL_DATA"], "step").read_text())
model = torch.nn.Linear(1, 1)
torch.nn.init.zeros_(model.bias)
evaluate = lambda: {"loss": model.bias.item()}
for _ in federate(model, evaluate, train_samples=2000, val_samples=100, epochs=3, personal_epochs=1):
    model.bias.data += step
"""
SITES = ("--data=a", "--data=b", "--data=c", "--rounds=2")


@pytest.fixture(autouse=True)
def _sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    Path("train.py").write_text(SCRIPT)
    for step, name in enumerate("abc", start=1):
        Path(name).mkdir()
        Path(name, "step").write_text(str(step))


def simulate(*words, status=0):
    result = CliRunner().invoke(main, ["simulate", *words], catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result


@pytest.mark.slow
def test_alone_trains_each_site_without_averaging_and_a_mean_loss_names_no_winner():
    sites = json.loads(simulate("train.py", *SITES, "--alone", "--json").stdout)["sites"]

    assert [site["name"] for site in sites] == ["a", "b", "c"]
    assert [site["alone"]["loss"] for site in sites] == pytest.approx([2.01, 4.02, 6.03], abs=1e-3)
    assert [site["global"]["loss"] for site in sites] == pytest.approx([4.01, 4.02, 4.03], abs=1e-3)
    assert [site["global"]["samples"] for site in sites] == [100, 200, 300]
    assert all(site["gains"] == {"global_vs_alone": "unclear"} for site in sites)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_personal_epochs_follow_the_remaining_rounds_and_count_in_training_alone():
    Path("train.py").write_text(PERSONAL_SCRIPT)
    result = simulate("train.py", "--data=a", "--data=c", "--alone", "--json")
    sites = json.loads(result.stdout)["sites"]

    assert result.stderr.rstrip().endswith("--rounds 2")
    assert [site["global"]["loss"] for site in sites] == pytest.approx([4, 4], abs=1e-3)
    assert [site["personalized"]["loss"] for site in sites] == pytest.approx([5, 7], abs=1e-3)
    assert [site["alone"]["loss"] for site in sites] == pytest.approx([3, 9], abs=1e-3)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_other_rounds_are_not_advised_and_a_small_site_is_named(capfd):
    Path("train.py").write_text(PERSONAL_SCRIPT.replace("val_samples=100", "val_samples=100 if step > 1 else 2"))
    result = simulate("train.py", "--data=a", "--data=c", "--rounds=1")
    printed = " ".join((result.output + capfd.readouterr().err).split())

    assert result.stdout.rstrip().endswith("--rounds 2")
    assert "figures include a, which" in printed
    assert "1 personal epoch follows" in printed
    assert "| the study trains" not in printed
    assert "global model: " not in printed


@pytest.mark.slow
@pytest.mark.parametrize("has_worker", [False, True])
def test_out_keeps_the_results_and_no_links_also_if_the_code_after_the_loop_fails(monkeypatch, has_worker):
    if has_worker:  # as for root on an installed node
        monkeypatch.setattr(runner, "_start_worker", lambda *_, **__: child_worker(""))
    Path("b/fail").touch()
    result = simulate("train.py", *SITES, "--out=out", status=1)

    assert "b: " in result.stderr.partition("Error:")[2]
    assert "4.0300" in result.stdout, "the table of the sites"
    assert load_file("out/model.safetensors")["w"] == pytest.approx([4, 4], abs=1e-3)
    assert load_file("out/best.safetensors")["w"][0] < 3
    assert json.loads(Path("out/results.json").read_text())["rounds"] == 2
    assert "site2 is c" in Path("out/report.html").read_text()
    assert Path("out/sites/c/inner").read_text() == "3.0 4.0"
    assert set(os.listdir("out/sites/c")) <= {"last.txt", "inner", "program-output.log"}
    assert not any(path.is_symlink() or path.suffix == ".zip" for path in Path("out").rglob("*"))


def test_out_rejects_a_directory_with_files():
    assert "--out" in simulate("train.py", "--out=a", status=1).stderr
    assert os.listdir("a") == ["step"]


def test_root_rejects_a_directory_that_others_can_write(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    Path("out").mkdir()
    Path("out").chmod(0o777)
    with pytest.raises(OperatorError, match="--out"):
        simulation_directory.prepare_directory(Path("out"))


def test_an_archive_creates_no_link_and_nothing_outside_its_directory():
    link = zipfile.ZipInfo("link")
    link.external_attr = 0o120777 << 16
    with zipfile.ZipFile("sites.zip", "w") as archive:
        archive.writestr(link, "../a")
        archive.writestr("../a/step", "replaced")

    simulation_directory._unpack_workspaces(Path("sites.zip"), Path("sites"))
    assert not Path("sites/link").is_symlink()
    assert Path("a/step").read_text() == "1"


def test_an_archive_that_expands_is_rejected():
    with zipfile.ZipFile("sites.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("zeros", bytes(10**5))
    with pytest.raises(OperatorError):
        simulation_directory._unpack_workspaces(Path("sites.zip"), Path("sites"))


@pytest.mark.parametrize("flag", ["--out=out", "--json"])
def test_a_built_in_task_rejects_the_options_of_a_script(flag):
    Path("s.toml").write_text('name = "s"\n')
    assert flag.partition("=")[0] in simulate("s.toml", flag, status=1).stderr


def test_sites_that_are_paths_get_distinct_directories():
    assert directory_names(["../x/data", "/y/data"]) == ["x-data", "y-data"]
    assert directory_names(["a/b", "a.b", ".."]) == ["site0", "site1", "site2"]


@pytest.mark.parametrize(
    ("alone", "samples", "verdict"), [(0.7, 500, "better"), (0.95, 500, "worse"), (0.7, 40, "unclear")]
)
def test_a_verdict_needs_enough_samples(alone, samples, verdict):
    site = SiteResult(
        global_model=Metrics(accuracy=0.85, loss=1.0, samples=samples),
        alone=Metrics(accuracy=alone, loss=1.0, samples=samples),
    )
    assert compare_models(site, choose_tested_metric([site], LOSS)) == {("global", "alone"): verdict}


def test_a_binary_classifier_is_compared_by_its_auroc_unless_the_study_watches_the_accuracy():
    rates = {"accuracy": 0.8, "loss": 1.0, "samples": 500, "sensitivity": 0.8, "specificity": 0.8, "usual": 0.5}
    site = SiteResult(global_model=Metrics(**rates, f1=0.8, auroc=0.9), alone=Metrics(**rates, f1=0.8, auroc=0.8))

    assert choose_tested_metric([site], ACCURACY) == ACCURACY
    assert choose_tested_metric([site], LOSS) == AUROC
    assert compare_models(site, AUROC) == {("global", "alone"): "better"}


@pytest.mark.parametrize("initial", [None, "first.safetensors"])
def test_the_table_keeps_its_numbers_whole_in_80_columns_and_names_an_initial_model(capsys, initial):
    metrics = Metrics(accuracy=0.5, loss=1234.5678, samples=1234567)
    site = SiteResult(global_model=metrics, alone=metrics, personalized=metrics)
    simulation_comparison.print_sites(
        {"university-hospital-of-the-northern-province": site}, LOSS, "Results", initial=initial
    )

    printed = capsys.readouterr().out
    assert max(map(len, printed.splitlines())) <= 80, printed
    assert printed.count("1234.5678") == 3
    assert "accuracy   " in printed
    assert ("initial + alone" in printed) == ("first.safetensors" in printed) == bool(initial)


PERSONS_SCRIPT = """\
import os, pathlib, torch
from p2pfl_node import federate

data = pathlib.Path(os.environ["P2PFL_DATA"])
assert not (data.name == "b" and (data / "done").exists()), "diverged"
model = torch.nn.Linear(1, 1)
targets = torch.arange(400) % 2
persons = torch.arange(400) % (40 if data.name == "a" else 400)
sign = -1 if (data / "done").exists() else 1
evaluate = lambda: {"logits": sign * torch.eye(2)[targets], "targets": targets, "persons": persons}
for _ in federate(model, evaluate, train_samples=2000, val_samples=400, epochs=1):
    model.bias.data += 0.01
(data / "done").touch()
"""


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_repeated_persons_get_no_verdict_and_a_failure_alone_keeps_the_other_results():
    Path("train.py").write_text(PERSONS_SCRIPT)
    result = simulate("train.py", *SITES[:3], "--rounds=1", "--alone", "--watch=accuracy", "--out=out", status=1)
    sites = json.loads(Path("out/results.json").read_text())["sites"]

    assert "b: training alone" in result.stderr.partition("Error:")[2]
    assert [site["gains"].get("global_vs_alone") for site in sites] == ["unclear", None, "better"]
    assert Path("out/model.safetensors").exists()


def test_surplus_metrics_are_named_and_the_others_are_shown_for_each_site_in_80_columns():
    many = '**{f"average_precision_{each}": step for each in range(70)}'
    Path("train.py").write_text(SCRIPT.replace("step / 100)}", f"step / 100), {many}}}"))
    result = simulate("train.py", *SITES)

    _, by_site = result.stdout.split("Each site's results")
    by_site = by_site.partition("for a cluster:")[0]  # a command follows, which may have a long path
    assert "average precision 63" in by_site
    assert "average precision 64" not in result.stdout
    assert max(map(len, by_site.splitlines())) <= 80
    assert "average precision 69" in " ".join(result.stderr.split())
