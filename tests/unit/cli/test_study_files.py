"""``study files`` lists and removes what a study's code leaves, and ``study delete`` and ``status`` name it."""

import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from appliance.cli import status as status_module
from appliance.cli.main import main
from appliance.cli.study import control
from appliance.common.errors import DiskFullError, OperatorError
from appliance.common.problems.cluster import LOW_DISK
from appliance.node.status.problem_views import report
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.loading.scratch_directory import SCRATCH_DIR, ScratchDirectory
from appliance.trainer.loading.workspace import kept_state_path, workspace_path
from appliance.trainer_jobs import study_files_job

BUNDLE = Bundle({"train.py": ""})
STUDY = Study("loans", task=TaskSettings("script", options={"script": "train.py"}, bundle=BUNDLE.digest))
CONFIG = """\
node = "a"
state = "state"
identity = { ca = "ca.pem", certificate = "a.pem", private_key = "a.key" }
cluster = { name = "c", members = { a = { host = "127.0.0.1" } } }
"""

pytestmark = pytest.mark.slow


def fill(directory, size=1):
    directory.mkdir(parents=True)
    (directory / "file").write_bytes(b"x" * size)
    return directory


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "node.toml").write_text(CONFIG)
    trainer = tmp_path / "state/trainer"
    return SimpleNamespace(
        run=lambda *words: CliRunner().invoke(main, [*map(str, words), "--config", str(tmp_path / "node.toml")]),
        trainer=trainer,
        workspace=fill(workspace_path(trainer, STUDY), 3_000_000),
        other=fill(trainer / "programs/loans-2-0123456789ab"),
        rows=fill(tmp_path / "home/.cache/huggingface/datasets", 2_000_000),
        models=fill(tmp_path / "home/.cache/huggingface/hub"),
        unrelated=fill(tmp_path / "home/.cache/browser"),
    )


def sizes(output):
    return {Path(line.split()[-1]): " ".join(line.split()[:2]) for line in output.splitlines() if line[:2] == "  "}


def test_delete_names_the_workspace_and_the_caches_and_a_command_that_works(site, monkeypatch):
    details = SimpleNamespace(study=STUDY, view=SimpleNamespace(name="loans", proposal=None, is_archived=False))
    api = SimpleNamespace(
        studies=lambda **_: [details], members=lambda: SimpleNamespace(record=None), submit_request=lambda _: None
    )
    monkeypatch.setattr(control, "NodeApi", lambda _: api)
    result = site.run("study", "delete", "loans", "--yes")
    listed = sizes(result.output)
    assert listed.keys() == {site.workspace, site.rows, site.models}
    assert (listed[site.workspace], listed[site.rows]) == ("3.0 MB", "2.0 MB")

    advised = shlex.split(result.output.rpartition("p2pfl-node ")[2])
    assert CliRunner().invoke(main, advised, input="n\n").exit_code == 1
    assert site.workspace.exists()
    assert CliRunner().invoke(main, advised, input="y\n").exit_code == 0
    assert sizes(site.run("study", "files").output).keys() == {site.other, site.rows, site.models}


@pytest.mark.parametrize("disk", ["full", "low", "free"])
def test_status_names_the_files_only_if_the_disk_lacks_space(site, monkeypatch, disk):
    def status():
        if disk == "full":
            raise OperatorError("can't write", kind=DiskFullError.kind)
        node = "a" if disk == "low" else "b"
        return SimpleNamespace(
            node="a", ready=True, failure_kinds={}, problems=[report(LOW_DISK, node=node, megabytes=1)]
        )

    monkeypatch.setattr(status_module, "NodeApi", lambda _: SimpleNamespace(status=status))
    monkeypatch.setattr(status_module, "render", lambda _: "")
    assert (site.workspace in sizes(site.run("status").stdout)) == (disk != "free")


def test_only_listed_directories_are_removed(site):
    ledgers = fill(site.trainer / "privacy")
    for path in (ledgers, site.unrelated, site.workspace / "../../privacy"):
        assert site.run("study", "files", "--yes", "--remove", site.rows, "--remove", path).exit_code == 1
    assert all(path.exists() for path in (ledgers, site.unrelated, site.rows))


def test_kept_state_is_removed_unless_its_script_runs(site, monkeypatch):
    state = fill(kept_state_path(site.trainer, STUDY) / "loans-a-1.5-0-of-1")
    assert state in sizes(site.run("study", "files").output)

    with monkeypatch.context() as patch:
        patch.setattr(study_files_job, "is_workspace_in_use", lambda _, workspace: workspace == site.workspace)
        assert site.run("study", "files", "--yes", "--remove", state).exit_code == 1
    assert site.run("study", "files", "--yes", "--remove", state).exit_code == 0
    assert not state.exists()


def test_links_are_not_followed(site, tmp_path):
    outside = fill(tmp_path / "outside/deep", 5_000_000)
    (site.workspace / "data").symlink_to(outside)
    (site.trainer / "programs/link").symlink_to(outside)
    (site.trainer / "huggingface").symlink_to(outside.parent)
    listed = sizes(site.run("study", "files").output)
    assert listed.keys() == {site.workspace, site.other, site.rows, site.models}
    assert listed[site.workspace] == "3.0 MB"

    assert site.run("study", "files", "--yes", "--remove", site.workspace).exit_code == 0
    assert (outside / "file").exists()


def test_workspace_of_running_code_is_not_removed(site):
    scratch = ScratchDirectory(BUNDLE, STUDY.task, None, site.trainer / SCRATCH_DIR)
    scratch.set_workspace(site.workspace)
    assert site.run("study", "files", "--yes", "--remove", site.workspace).exit_code == 1
    assert site.run("study", "files", "--yes", "--remove", site.other).exit_code == 0
    scratch.close()
    assert site.run("study", "files", "--yes", "--remove", site.workspace).exit_code == 0


def test_service_lists_all_caches_in_its_directory(site, monkeypatch):
    monkeypatch.setattr(study_files_job, "TRAINER_SERVICE_DIR", site.trainer)
    caches = {fill(site.trainer / name) for name in (".cache/tokens", ".cache/huggingface/datasets", "data")}
    assert sizes(site.run("study", "files").output).keys() == {site.workspace, site.other, *caches}
