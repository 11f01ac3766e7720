"""A task process's successor in the interpreter of a dataset."""

import multiprocessing
from pathlib import Path

import pytest

from appliance.cli.trainer_process import replace_process
from appliance.config.config import load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data
from appliance.trainer.process.data_settings import DataSettings
from appliance.trainer.process.shared_status import SharedStatus
from appliance.trainer.process.task_process import Replacement

pytestmark = pytest.mark.slow


def test_interpreter_that_ends_before_its_imports_succeed_is_named(tmp_path):
    [file] = create_cluster(tmp_path / "cluster", ClusterPlan(nodes=1))
    config = load(file)
    status = SharedStatus.create()
    data = Data(python=Path("/bin/false"))
    replacement = Replacement(name="scans", data=data, boundary=None, status=status, is_auxiliary=False)
    arguments = {"file": file, "config": config, "settings": DataSettings(file, config), "directory": tmp_path}

    process = multiprocessing.get_context("fork").Process(target=replace_process, args=[replacement], kwargs=arguments)
    process.start()
    process.join()

    assert "data.scans.python: /bin/false" in status.exit_error.cause
