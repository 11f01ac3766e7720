"""A job's error keeps its fields, and gets the remedy for a denied or hidden path whatever its wording."""

import errno
import io
from pathlib import Path
from types import SimpleNamespace

import pytest

from appliance.common.errors import OperatorError, PinnedFilesError, prepare_command
from appliance.system.hidden_paths import explain_hidden_paths
from appliance.trainer_jobs import messages
from appliance.trainer_jobs.runner import _add_remedy


def from_worker(error):
    stream = io.BytesIO()
    messages.send(stream, messages.Failed.of(error))
    stream.seek(0)
    return messages.receive(stream, messages.WorkerMessage).to_error()


def test_error_of_a_worker_keeps_its_class_and_fields():
    error = PinnedFilesError("a", remedy="b", command=prepare_command())

    received = from_worker(error)

    assert (type(received), received.fields) == (PinnedFilesError, error.fields)


@pytest.mark.parametrize(("number", "advises_sudo"), [(errno.EACCES, True), (errno.ENOENT, False)])
def test_denied_access_of_an_ordinary_user_advises_sudo(number, advises_sudo):
    error = OperatorError("Keine Berechtigung")
    error.os_errno = number
    site = SimpleNamespace(is_installed=True, drops_root=False)

    advised = _add_remedy(from_worker(error), job=None, site=site)

    assert ("sudo" in advised.remedy) == advises_sudo


def test_only_an_error_about_a_hidden_path_is_explained():
    path = Path("/home/ann/rows.csv")

    assert "ProtectHome" in explain_hidden_paths(OperatorError(f"{path} is missing"), [path]).remedy
    assert explain_hidden_paths(OperatorError("a column is missing"), [path]) is None
