"""``backup -`` and ``restore -``."""

import io
import os
import subprocess
import sys
import tracemalloc

import pytest
from click.testing import CliRunner

from appliance.backup.archive import open_archive
from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.config.config import load
from tests.unit.backup.sites import KEPT, create_sites, run, tree


@pytest.fixture
def site(tmp_path):
    return create_sites(tmp_path / "cluster")[0]


def piped(command, config, **streams):
    arguments = [sys.executable, "-m", "p2pfl_node", command, "-", "--config", config]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **streams}
    return subprocess.run(arguments, check=False, timeout=60, **streams)


@pytest.mark.slow
def test_output_is_only_the_archive_and_restores_from_a_pipe_or_a_file(site, tmp_path):
    content = piped("backup", site).stdout
    assert (content[:4], content[-22:-18]) == (b"PK\3\4", b"PK\5\6")
    assert piped("restore", tmp_path / "pipe/node.toml", input=content).returncode == 0
    (tmp_path / "b").write_bytes(content)
    run("restore", tmp_path / "file/node.toml", tmp_path / "b")
    for name in ("tls/node.key", *(f"state/{each}" for each in KEPT)):
        assert tree(tmp_path / "pipe")[name] == tree(tmp_path / "file")[name] == tree(site.parent)[name]


def test_truncated_input_or_that_of_a_failed_backup_changes_nothing(site, tmp_path):
    def invoke(command, content=None):
        return CliRunner().invoke(main, [command, "-", "--config", str(site)], input=content, catch_exceptions=False)

    content = invoke("backup").stdout_bytes
    (site.parent / "approved/directory").mkdir()
    failed, before = invoke("backup"), tree(tmp_path)
    assert failed.exit_code == 1
    for each in (failed.stdout_bytes, content[:-1], *(content[:end] for end in range(0, len(content), 499))):
        assert invoke("restore", each).exit_code == 1
    assert tree(tmp_path) == before


@pytest.mark.slow
def test_closed_pipe_fails_with_one_message(site):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as output:
        result = piped("backup", site, stdout=output)
    assert (result.returncode, len(result.stderr.splitlines())) == (1, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("command", "stream"), [("backup", "stdout"), ("restore", "stdin")])
def test_terminal_is_rejected(site, command, stream):
    controller, terminal = os.openpty()
    with open(controller, "rb"), open(terminal, "rb"):
        result = piped(command, site, **{stream: terminal})
    assert (result.returncode, b"terminal" in result.stderr) == (1, True)


def test_missing_tmpdir_is_an_error_and_no_other_disk_is_used(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(OperatorError, match="TMPDIR"), open_archive(io.BytesIO(b"x")):
        pass


def test_input_is_not_held_in_memory(site, tmp_path):
    os.truncate(load(site).state / KEPT[0], 2**25)
    run("backup", site, tmp_path / "b")
    tracemalloc.start()
    try:
        with (tmp_path / "b").open("rb") as stream, open_archive(stream):
            assert tracemalloc.get_traced_memory()[1] < 2**24
    finally:
        tracemalloc.stop()
