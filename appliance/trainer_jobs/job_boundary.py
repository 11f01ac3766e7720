"""Finds what the code of a command's job may not open."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from appliance.trainer.confinement.boundary import Boundary, trial_boundary
from appliance.trainer_jobs.job import Job
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.trainer_directory import trainer_dir


def find_boundary(job: Job[Any], sites: Sequence[LocalSite]) -> Boundary | None:
    """Return None if the job runs no code of a study, or if its sites have nothing to hide from that code."""
    if job.code is None:
        return None

    installed = sites[0].find_other_installed()
    candidates = [*sites, installed]
    configs = [site.config for site in candidates if site is not None and site.config is not None]
    if not configs:
        return None

    inputs = job.inputs
    trainer_dirs = [trainer_dir(config) for config in configs]
    boundary = trial_boundary(configs, job.confined_study, trainer_dirs, inputs.paths)
    if boundary.is_empty:
        return None

    software = list(boundary.software)
    for python in filter(None, (inputs.python, *inputs.site_pythons)):
        software.append(python.absolute().parent.parent)
    if inputs.code_dir is not None:
        software.append(inputs.code_dir.absolute())
    return replace(
        boundary,
        software=tuple(software),
        code_dir=inputs.code_dir or boundary.code_dir,
        allows_unconfined=boundary.allows_unconfined or job.is_simulation,
    )
