"""Verifies each site's own copy of a study's code. Simulated sites share a process, which imports only one copy."""

import sys
from collections.abc import Sequence
from pathlib import Path

from appliance.config.config import Config
from appliance.protocol.settings import TaskSettings
from appliance.simulation.site import naming_site
from appliance.study_setup.prepared_weights import site_code_directory
from appliance.trainer.loading.task_code import require_pinned_files, verify_requirements


def verify_site_code(task: TaskSettings, configs: Sequence[Config]) -> None:
    """Raise OperatorError unless each ``studies.code`` has what the task pins. Call this before importing the task."""
    for config in configs:
        with naming_site(config.node):
            _verify_directory(task, site_code_directory(config, task))


def _verify_directory(task: TaskSettings, code_dir: Path | None) -> None:
    if task.bundle:
        require_pinned_files(task, code_dir)
        return

    search_path = list(sys.path)
    try:
        verify_requirements(task, code_dir)
    finally:
        sys.path[:] = search_path  # otherwise the next site would find this site's module
