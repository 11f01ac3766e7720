"""What is mounted for a job's inputs. The system tests run these mounts with systemd."""

import os
import pwd
import subprocess
from pathlib import Path

import pytest

from appliance.system import selinux
from appliance.trainer_jobs import input_mounts
from appliance.trainer_jobs.input_mounts import InputMounts
from appliance.trainer_jobs.job import Inputs


@pytest.fixture
def provide(tmp_path, monkeypatch):
    """Return the sources of a job's mounts by target, for a trainer whom no file mode excludes."""
    for name in ("home", "root", "srv", "copies"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "input.csv").write_text("input")
        (tmp_path / name / "other.csv").write_text("other")
    monkeypatch.setattr(input_mounts, "HOME_DIRECTORIES", (tmp_path / "home", tmp_path / "root"))
    monkeypatch.setattr(input_mounts, "TEMPORARY_DIRECTORIES", ())
    monkeypatch.setattr(InputMounts, "_as_trainer", lambda *_: subprocess.CompletedProcess([], 0))

    def provide(path):
        mounts = InputMounts(pwd.getpwuid(os.getuid()), tmp_path / "copies", hides_homes=True)
        provided = mounts.provide(Inputs(paths=(path,)), Path("/"), with_neighbours=False)
        return {mount.target: mount.source for mount in provided}

    return provide


def test_each_home_is_replaced_by_a_directory_with_only_the_inputs(provide, tmp_path):
    """On systemd 239, nothing else would hide a home from a job that has mounts in one."""
    sources = provide(tmp_path / "root/input.csv")
    assert os.listdir(sources[tmp_path / "root"]) == ["input.csv"]
    assert os.listdir(sources[tmp_path / "home"]) == []


@pytest.mark.parametrize(
    ("is_enforcing", "label", "is_copied"),
    [(True, "var_t", True), (True, "p2pfl_trainer_data_t", False), (False, "var_t", False)],
)
def test_public_input_is_copied_only_if_selinux_denies_it(
    provide, tmp_path, monkeypatch, is_enforcing, label, is_copied
):
    monkeypatch.setattr(selinux, "is_enforcing", lambda: is_enforcing)
    monkeypatch.setattr(os, "getxattr", lambda *_: f"unconfined_u:object_r:{label}:s0\0".encode())
    table = tmp_path / "srv/input.csv"
    assert (table in provide(table)) == is_copied
