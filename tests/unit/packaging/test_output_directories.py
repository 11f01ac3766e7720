"""The packaging scripts refuse a directory with files that they have not created."""

import gzip
import os
import subprocess
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[3] / "packaging" / "rpm"
FAKE_TOOLS = {
    "gpg": "echo sec:u:3072:1; echo fpr:::::::::KEY",
    "rpmsign": "",
    "rpmkeys": "",
    "createrepo_c": 'mkdir "${!#}/repodata"; touch "${!#}/repodata/repomd.xml"',
}

pytestmark = pytest.mark.slow


def make_repo(folder):
    for name, body in FAKE_TOOLS.items():
        (folder / name).write_text(f"#!/bin/bash\n{body}\n")
        (folder / name).chmod(0o755)
    command = [SCRIPTS / "make-repo", "--key", "KEY", "--rpms", folder, "--out", folder / "repo"]
    return subprocess.run(command, env={"PATH": f"{folder}:{os.environ['PATH']}"}, check=False).returncode


@pytest.mark.parametrize("foreign", ["other-1.rpm", "p2pfl-node-patched.rpm", ".htaccess"])
def test_make_repo_replaces_only_its_own_repository(tmp_path, foreign):
    repo = tmp_path / "repo"
    (tmp_path / "p2pfl-node-1.rpm").touch()
    assert make_repo(tmp_path) == 0
    (repo / "repodata" / "primary.xml.gz").write_bytes(gzip.compress(b'href="p2pfl-node-1.rpm" href="other-1.rpm"'))
    (tmp_path / "p2pfl-node-1.rpm").rename(tmp_path / "p2pfl-node-2.rpm")

    (repo / foreign).touch()
    assert make_repo(tmp_path) == 1

    (repo / foreign).unlink()
    assert make_repo(tmp_path) == 0
    assert [path.name for path in repo.glob("*.rpm")] == ["p2pfl-node-2.rpm"]


def test_build_rpm_refuses_a_foreign_work_directory(tmp_path):
    (tmp_path / "tree" / "build").mkdir(parents=True)
    command = [SCRIPTS / "build-rpm", "--python", "0", "--work", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "--work" in done.stderr) == (1, True)
