"""``study traceback`` sends only the text that the operator has read, and only on request."""

import os
import re
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.study import tracebacks
from appliance.config.config import load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.failure_reports import MAX_TRACEBACK_CHARS
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.loading.stored_traceback import LATEST_FILE, store_traceback
from appliance.trainer.loading.workspace import workspace_path
from appliance.trainer_jobs.trainer_directory import trainer_dir

STUDY = Study(name="scans", task=TaskSettings(name="script", bundle="sha256:" + "1" * 64))
STARTED_AT = 1.8e9


class Site:
    """A site in a study that ``author`` has started, and whose revision ``helper`` has proposed."""

    def __init__(self, file, api):
        self.file = file
        self.api = api
        self.directory = trainer_dir(load(file))
        self.set_study(STUDY)

    def set_study(self, study):
        self.study = study
        revision = SimpleNamespace(number=2, digest=study.digest, by="helper", is_withdrawal=False)
        view = SimpleNamespace(failures={})
        details = SimpleNamespace(study=study, at=STARTED_AT, by="author", revisions=[revision], view=view)
        self.api.study.return_value = details

    def fail(self, text, started_at=STARTED_AT):
        store_traceback(self.directory, WorkOrder("train", 1, None, self.study, started_at=started_at), text)

    def run(self, *arguments, answer=None):
        command = ["scans", "--config", str(self.file), *arguments]
        return CliRunner().invoke(tracebacks.traceback_command, command, input=answer)

    def read_id(self):
        return re.search(r"--release (\w+)", self.run().stderr)[1]

    @property
    def released(self):
        return [call.args[1] for call in self.api.release_traceback.call_args_list]


@pytest.fixture
def site(tmp_path, monkeypatch):
    create_cluster(tmp_path / "cluster", ClusterPlan(nodes=1))
    api = Mock()
    monkeypatch.setattr(tracebacks, "NodeApi", lambda _: api)
    return Site(tmp_path / "cluster/node0/node.toml", api)


def test_release_sends_the_text_that_was_read_although_the_script_has_failed_again(site):
    site.fail("KeyError: first")
    shown_id = site.read_id()
    assert not site.released

    site.fail("KeyError: second")
    assert site.run("--release", shown_id, "--yes").exit_code == 0
    [released] = site.released
    assert (released.text, released.recipients) == ("KeyError: first", ("author", "helper"))


def test_release_sends_nothing_if_declined_or_if_another_text_was_read_since(site):
    site.fail("KeyError: first")
    shown_id = site.read_id()
    assert site.run("--release", shown_id, answer="n\n").exit_code == 1

    site.fail("KeyError: second")
    site.run()
    assert isinstance(site.run("--release", shown_id, "--yes").exception, tracebacks.OperatorError)
    assert not site.released


def test_long_traceback_with_control_characters_is_bounded_and_released_as_shown(site):
    site.fail("first\x1b[2J\u202e\udc80\n" + "\N{GRINNING FACE}" * 100_000 + "\nKeyError: last")
    shown = site.run().stdout.removesuffix("\n")
    site.run("--release", site.read_id(), "--yes")

    assert site.released[0].text == shown
    assert len(shown) <= MAX_TRACEBACK_CHARS
    assert shown.replace("\n", "").isprintable()
    assert (shown[:5], shown[-4:]) == ("first", "last")
    assert {path.stat().st_mode & 0o777 for path in workspace_path(site.directory, STUDY).iterdir()} == {0o600}


def test_private_studys_traceback_is_shown_but_not_released(site):
    site.fail("KeyError: first")
    shown_id = site.read_id()
    site.set_study(replace(STUDY, privacy=Privacy(epsilon=1.0)))
    site.fail("KeyError: first")

    result = site.run()
    assert ("KeyError" in result.stdout, "--release" in result.output) == (True, False)
    assert isinstance(site.run("--release", shown_id, "--yes").exception, tracebacks.OperatorError)
    assert not site.released


def test_traceback_of_a_withdrawn_amendment_goes_to_its_proposer(site):
    site.fail("KeyError: first")
    site.study = replace(STUDY, description="amended")
    site.fail("KeyError: amended")
    failure = SimpleNamespace(revision=3, digest=site.study.digest, proposed_by="other")
    site.api.study.return_value.view.failures["node0"] = failure

    site.run("--release", site.read_id(), "--yes")
    [released] = site.released
    assert (released.text, released.recipients) == ("KeyError: amended", ("author", "other"))


def test_traceback_of_an_earlier_start_is_not_shown(site):
    site.fail("KeyError: first", started_at=STARTED_AT - 1)
    assert isinstance(site.run().exception, tracebacks.OperatorError)


@pytest.mark.parametrize("kind", ["link", "pipe", "garbage"])
def test_file_that_the_script_has_replaced_is_an_error(site, tmp_path, kind):
    site.fail("KeyError: first")
    path = workspace_path(site.directory, STUDY) / LATEST_FILE
    moved = path.rename(tmp_path / "moved")
    if kind == "link":
        path.symlink_to(moved)
    elif kind == "pipe":
        os.mkfifo(path)
    else:
        path.write_bytes(b"\xff")
    assert isinstance(site.run().exception, tracebacks.OperatorError)
