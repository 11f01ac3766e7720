"""One trainer that serves two nodes ends the processes of a refused or deleted study, and keeps all files."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from appliance.federation.runtime.job_dependencies import StudyCode
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import SiteInfo
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.loading.workspace import workspace_path
from tests.end_to_end.process.cluster import cli
from tests.end_to_end.process.waiting import until
from tests.unit.trainer.process.task_process_helpers import TASK, TrainerProcess

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    first, second = (TrainerProcess(tmp_path_factory.mktemp("site")) for _ in range(2))
    (first.directory / "code").mkdir(parents=True)
    (first.directory / "code" / "our_task.py").touch()

    options = [f"--config={site.directory.parents[1] / 'node.toml'}" for site in (first, second)]
    with first.node, second.node, subprocess.Popen(cli("trainer", *options)) as process:
        yield first, second
        process.terminate()


def start(site, name, *, is_bundle):
    """Load a task that starts a daemon; return the study, the daemon's /proc entry and the task process's ID."""
    folder = site.imported.parent
    (folder / "pids").touch()
    source = TASK + f"os.system('setsid sleep 120 & echo $! $PPID >{folder}/pids')\n"
    if is_bundle:
        bundle = Bundle({f"{name}.py": source})
        site.node.queue.code = StudyCode(lambda _: bundle, list, None, None)
        task = TaskSettings(f"{name}:make", bundle=bundle.digest)
    else:
        (folder / f"{name}.py").write_text(source)
        task = TaskSettings(f"{name}:make", code=code_digest(f"{name}:make", folder))

    study = Study(name, task=task)
    site.approvals.add(study, "alice")
    site.node.queue.info = SiteInfo(studies={name: "open"})
    site.node.set_idle_policy(studies={name: study.digest})
    site.execute("first", study=study)
    daemon, task_process = (folder / "pids").read_text().split()
    return study, Path("/proc", daemon, "cwd"), int(task_process)


@pytest.mark.release
def test_refusal_and_deletion_end_the_descendants_of_only_that_nodes_task(sites):
    first, second = sites
    study, refused_daemon, _ = start(first, "refused_task", is_bundle=False)
    _, deleted_daemon, _ = start(second, "deleted_task", is_bundle=True)

    assert refused_daemon.exists()
    first.approvals.remove(study)
    until(lambda: not refused_daemon.exists(), "the refused study's daemon ends")

    assert deleted_daemon.exists()
    second.node.queue.info = SiteInfo(studies={})
    until(lambda: not deleted_daemon.exists(), "the deleted study's daemon ends")


def test_killed_task_leaves_its_output_and_the_sites_code_but_no_process(sites):
    site = sites[0]
    study, daemon, task_process = start(site, "killed_task", is_bundle=True)
    os.kill(task_process, signal.SIGKILL)

    until((workspace_path(site.directory, study) / "imported").exists, "the output is in the workspace")
    assert not daemon.exists()
    assert (site.directory / "code" / "our_task.py").exists()


def test_refusal_ends_a_task_whose_threads_can_not_run(sites):
    site = sites[1]
    study, daemon, task_process = start(site, "blocked_task", is_bundle=True)
    os.kill(task_process, signal.SIGSTOP)  # as if its code held the GIL

    site.approvals.remove(study)
    until(lambda: not daemon.exists(), "the refused study's daemon ends", within_s=40)
    assert not Path("/proc", str(task_process)).exists()
