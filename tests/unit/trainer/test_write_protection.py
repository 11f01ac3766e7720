"""The recording of a Flower app leaves the site's files unchanged."""

import contextlib
import sqlite3
import subprocess
import sys

import pytest

from appliance.system import landlock

pytestmark = pytest.mark.slow

PROLOGUE = """
import os, pathlib, shutil, subprocess, sys, tempfile
import numpy as np
from appliance.system import landlock
from appliance.trainer.flower import write_protection

site = pathlib.Path(sys.argv[1])
real = site / "model.npy"
os.symlink(real, "link")
if sys.argv[2] == "False":
    landlock.abi_version = lambda: 0
has_intercepted_writes = write_protection.protect_files(pathlib.Path.cwd())
"""
SAVES = """
assert not has_intercepted_writes()
np.save("own.npy", [1])
os.makedirs(site / "best")
os.makedirs(site / "best", exist_ok=True)
assert os.listdir(site / "best") == []
shutil.copy("own.npy", site / "best")
shutil.copy2(site / "best/own.npy", site / "copy.npy")
assert os.path.getsize(site / "copy.npy") == os.path.getsize("own.npy")
assert sorted(os.listdir(site)) == ["best", "copy.npy", "model.npy"]
os.remove(site / "copy.npy")
assert not os.path.exists(site / "copy.npy")
shutil.copystat("own.npy", real)
os.chown("link", os.getuid(), -1)
assert has_intercepted_writes()
with real.open("a") as file:
    file.write(" and more")
assert real.read_text() == "real and more"
np.save(real, [1])
assert np.load(real) == [1]
pathlib.Path("link").write_text("through a link")
os.makedirs(site / "runs/1")
(site / "runs/1/new").write_text("new")
os.replace(site / "runs/1/new", real)
assert real.read_text() == "new"
with tempfile.TemporaryDirectory() as folder:
    shutil.copy(real, folder)
tempfile.NamedTemporaryFile().close()
os.remove("link")
"""
SAVES_NATIVELY = """
import torch, safetensors.numpy, safetensors.torch
torch.save(torch.ones(1), real)
assert torch.load(real) == 1
safetensors.numpy.save_file({"w": np.ones(1)}, real)
safetensors.torch.save_file({"w": torch.ones(1)}, filename=str(real))
assert [*torch.utils.data.DataLoader([1], num_workers=1, timeout=60)] == [1]
"""


def run(folder, code, *, with_landlock):
    """Run code under the protection, and assert that the site's directory is unchanged."""
    site = folder / "site"
    site.mkdir()
    (site / "model.npy").write_text("real")
    (folder / "work").mkdir()
    changed_at = (site / "model.npy").stat().st_ctime_ns

    command = [sys.executable, "-c", PROLOGUE + code, site, str(with_landlock)]
    done = subprocess.run(command, cwd=folder / "work", capture_output=True, text=True, check=False)
    assert {path.name: path.read_bytes() for path in site.iterdir()} == {"model.npy": b"real"}
    assert (site / "model.npy").stat().st_ctime_ns == changed_at
    return done


@pytest.mark.release
def test_usual_saves_go_to_copies_without_landlock(tmp_path):
    done = run(tmp_path, SAVES + SAVES_NATIVELY, with_landlock=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    "code",
    [
        "real.unlink()",
        "os.fchmod(os.open(real, os.O_RDONLY), 0o777)",
        "shutil.rmtree(site)",
        "os.truncate(real, 0)",
        "os.open('link', os.O_RDWR)",
        "os.link(real, 'x')",
    ],
)
def test_other_changes_are_denied_without_landlock(tmp_path, code):
    assert "[Errno 13]" in run(tmp_path, code, with_landlock=False).stderr


@pytest.mark.may_skip
@pytest.mark.skipif(not landlock.abi_version(), reason="needs Landlock")
def test_child_process_writes_only_in_the_working_directory_with_landlock(tmp_path):
    code = "subprocess.run(f'echo noise | tee own {real} {site}/new; rm {real}', shell=True)"
    done = run(tmp_path, SAVES + code, with_landlock=True)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "work" / "own").read_text() == "noise\n"


def test_sqlite_database_in_wal_mode_is_readable_and_stays_unchanged(tmp_path):
    code = """
import sqlite3
sqlite3.connect(site.parent / "rows.db").executescript("insert into t values (2)")
reader = sqlite3.connect(f"file:{site.parent}/rows.db?mode=ro", uri=True)
assert reader.execute("select * from t").fetchall() == [(1,), (2,)]
"""
    with contextlib.closing(sqlite3.connect(tmp_path / "rows.db")) as database:
        database.executescript("pragma journal_mode=wal; create table t(a); insert into t values (1)")
        done = run(tmp_path, code, with_landlock=True)
        assert done.returncode == 0, done.stderr
        assert database.execute("select * from t").fetchall() == [(1,)]
