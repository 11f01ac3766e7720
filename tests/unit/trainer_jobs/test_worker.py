"""A job in another process: its result, its output, and what a study's code can forge."""

import functools
import io
import os
import pwd
import subprocess
import sys
from pathlib import Path
from typing import Any, ClassVar

import pytest

from appliance.cli.shared.job_terminal import run_job
from appliance.common.errors import MissingPackageError, OperatorError, PinnedFilesError, PrivacyError
from appliance.study_setup.base_model import BaseModel
from appliance.trainer_jobs import child_process, messages
from appliance.trainer_jobs.connection import Connection
from appliance.trainer_jobs.job import Code, Job
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.model.export_job import Converted
from appliance.trainer_jobs.trainer_links import resolve_trusted
from tests.large_models import LARGE_BYTES

pytestmark = pytest.mark.slow


class ExampleJob(Job[int], frozen=True):
    result_type: ClassVar[Any] = int
    needs_site_python: ClassVar[bool] = True
    code: ClassVar[Code] = Code("sha256:" + "0" * 64)

    action: str
    target: Path | None = None
    base: BaseModel | None = None

    @property
    def output(self):
        return self.target

    def run(self, caller):
        return getattr(self, self.action)(caller)

    def write(self, caller):
        print("\x1b[2J")
        with caller.writing(Path("/chosen/by/the/code")) as path:
            return path.write_bytes(b"x" * (messages.CHUNK_BYTES + 1))

    def write_and_crash(self, caller):
        self.write(caller)
        os._exit(3)

    def measure(self, caller):
        return len(self.base.content)

    def return_text(self, caller):
        return "text"

    def ask(self, caller):
        return len(caller.ask("Password?", ["a"], None))

    def lack_package(self, caller):
        raise MissingPackageError("reason")

    def lack_file(self, caller):
        raise PinnedFilesError("reason")

    def lack_budget(self, caller):
        raise PrivacyError("reason")

    def leave_process(self, caller):
        return subprocess.Popen(["sleep", "60"], start_new_session=True).pid


class LargeResultJob(ExampleJob, frozen=True):
    result_type: ClassVar[Any] = Converted

    def run(self, caller):
        return Converted(content=bytes(LARGE_BYTES), notes=[])


@pytest.fixture
def run(tmp_path, monkeypatch):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{Path(__file__).parents[3]}" exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    monkeypatch.setenv("P2PFL_PYTHON", str(python))
    return lambda *fields: run_job(ExampleJob(*fields), LocalSite(tmp_path / "node.toml", None))


def test_output_goes_to_the_commands_file_and_prints_are_escaped(run, tmp_path, capfd):
    assert run("write", tmp_path / "out") == (tmp_path / "out").stat().st_size
    assert capfd.readouterr() == ("", "\\x1b[2J\n")


def test_worker_without_its_sandbox_runs_nothing(run, tmp_path, monkeypatch):
    monkeypatch.setattr(child_process, "Connection", functools.partial(Connection, needs_sandbox=True))
    with pytest.raises(OperatorError, match="sandbox"):
        run("write", tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_crash_keeps_the_earlier_file(run, tmp_path):
    (tmp_path / "out").write_text("earlier")
    with pytest.raises(OperatorError, match="status 3"):
        run("write_and_crash", tmp_path / "out")
    assert (tmp_path / "out").read_text() == "earlier"


@pytest.mark.parametrize(
    ("action", "expected"),
    [("lack_package", MissingPackageError), ("lack_file", PinnedFilesError), ("lack_budget", OperatorError)],
)
def test_error_keeps_its_type_only_if_commands_have_a_remedy_for_it(run, action, expected):
    with pytest.raises(OperatorError, match="reason") as raised:
        run(action)
    assert raised.type is expected


@pytest.mark.parametrize("action", ["return_text", "ask", "write"])
def test_message_that_the_job_may_not_send_is_rejected(run, action):
    with pytest.raises(OperatorError, match="invalid result"):
        run(action)


@pytest.mark.parametrize("content", [b"a" * (messages.CHUNK_BYTES + 1), messages._PLACEHOLDER], ids=["large", "odd"])
def test_large_values_follow_their_message_and_return_to_their_fields(content):
    sent = Converted(content={"z": content, "small": b"x", "a": b"b" * 2 * messages.CHUNK_BYTES}, notes=["note"])
    stream = io.BytesIO()
    messages.send(stream, sent)
    assert int.from_bytes(stream.getvalue()[:8]) < 1000
    stream.seek(0)
    assert messages.receive(stream, Converted) == sent
    assert not stream.read()


def test_values_that_together_exceed_the_memory_are_rejected(monkeypatch):
    monkeypatch.setattr(messages, "MAX_MESSAGE_BYTES", 3 * messages.CHUNK_BYTES)
    stream = io.BytesIO()
    messages.send(stream, dict.fromkeys("ab", bytes(2 * messages.CHUNK_BYTES)))
    stream.seek(0)
    with pytest.raises(ValueError, match="memory"):
        messages.receive(stream, dict[str, bytes])


@pytest.mark.release
@pytest.mark.timeout(900)
def test_job_receives_model_above_4_gib(run):
    assert run("measure", None, BaseModel(content=bytes(LARGE_BYTES))) == LARGE_BYTES


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("run")
def test_job_returns_model_above_4_gib(tmp_path):
    converted = run_job(LargeResultJob("unused"), LocalSite(tmp_path / "node.toml", None))
    assert len(converted.content) == LARGE_BYTES


def test_processes_end_with_the_job(run):
    assert not Path(f"/proc/{run('leave_process')}").exists()


def test_link_is_followed_unless_the_trainer_owns_it(tmp_path):
    (tmp_path / "link").symlink_to("data")
    assert resolve_trusted(tmp_path / "link/rows.csv", pwd.getpwnam("nobody")) == tmp_path / "data/rows.csv"
    with pytest.raises(OperatorError):
        resolve_trusted(tmp_path / "link/rows.csv", pwd.getpwuid(os.getuid()))
