"""Chooses the interpreter whose versions ``study new`` records, and records them."""

import dataclasses
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from appliance.cli.shared.job_terminal import run_job
from appliance.cli.study.code_options import CodeOptions
from appliance.common.errors import OperatorError
from appliance.drafting.distributions_job import DistributionsJob, Installed
from appliance.drafting.draft import Draft
from appliance.drafting.imported_modules import Import, find_imports
from appliance.drafting.packages import count_missing, with_requirements
from appliance.drafting.requirements_file import read_named_packages
from appliance.jobs.local_site import LocalSite
from appliance.jobs.site_python import study_python
from appliance.protocol.settings import Data
from appliance.protocol.study import Study
from appliance.protocol.versioning import REQUIREMENTS_VERSION
from appliance.study_setup.study_file import parse_study
from appliance.task_types.registry import task_type

_ACTIVE_ENVIRONMENTS = ("VIRTUAL_ENV", "CONDA_PREFIX")


def record_packages(draft: Draft, out: Path, options: CodeOptions, site: LocalSite, protocol: int) -> Draft:
    """Return the draft of ``out`` with the packages that its bundle imports, or its author names."""
    names_packages = bool(options.packages or options.requirements)
    if draft.bundle is None and not names_packages:
        return draft

    study = parse_study(draft.text, out)
    if not study.task.bundle and not task_type(study.task).imports_code:
        raise OperatorError("--package and --requirements need a study with a bundle, or with a task MODULE:FACTORY")
    imports = [] if draft.bundle is None else find_imports(draft.bundle.files)
    if not imports and not names_packages:
        return draft

    if protocol < REQUIREMENTS_VERSION:
        reason = f"needs protocol {REQUIREMENTS_VERSION}, which the cluster gets once all its members are upgraded"
        if names_packages:
            raise OperatorError(f"recording packages {reason}; remove --package and --requirements")
        return dataclasses.replace(draft, report=[*draft.report, ("packages", f"not recorded; that {reason}")])

    named = read_named_packages(options.packages, options.requirements)
    installed = _choose_interpreter(study, imports, options.python, site)
    return with_requirements(draft, study.task, named, imports, installed)


def _choose_interpreter(study: Study, imports: Sequence[Import], given: Path | None, site: LocalSite) -> Installed:
    """Ask the first interpreter that lacks the fewest imports. Versions from several might not fit together."""
    data = Data()
    if site.config is not None:
        data = site.config.data.get(study.task.data, data)
    modules = sorted({found.module for found in imports})

    candidates = _find_candidates(study, site) if given is None else [str(given)]
    answers = []
    for python in candidates:
        try:
            answer = run_job(DistributionsJob(python=python, data=data, modules=modules), site)
        except OperatorError as error:  # a draft needs no trainer
            answer = Installed(error=str(error))
        if given is not None and answer.error:
            raise OperatorError(f"--python: {answer.error}")

        answers.append(replace(answer, python=python))
        if not answer.error and not count_missing(imports, answer):
            break
    return min(answers, key=lambda answer: (bool(answer.error), count_missing(imports, answer)))


def _find_candidates(study: Study, site: LocalSite) -> list[str]:
    """Return the interpreter that runs the study at this site, and then that of the user's active environment."""
    candidates = [sys.executable]
    if site.config is not None:
        # Without packages, no prepared environment is chosen. Its code may run only with the site's consent.
        task = replace(study.task, requirements=UNSET, packages={})
        candidates = [study_python(site.config, replace(study, task=task))]

    for variable in _ACTIVE_ENVIRONMENTS:
        if prefix := os.environ.get(variable):
            candidates.append(os.path.join(prefix, "bin", "python"))
    return list(dict.fromkeys(candidates))
