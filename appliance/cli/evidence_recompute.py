"""Recomputes the result of an analysis from the totals in an evidence file, without a node or any data."""

import base64
from pathlib import Path
from typing import Any

import click
import msgspec

from appliance.analysis.result import decode_tables
from appliance.analysis.statistics.publication import without_salt
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.result_tables import print_tables
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.settings import TaskSettings
from appliance.study_setup.bundle_files import read_bundle
from appliance.task_types.registry import task_type
from appliance.trainer.loading.task_code import resolve_factory
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.recompute_job import RecomputeJob


class _Study(msgspec.Struct):
    """Only the part of a study that the result depends on, so that keys of other releases do no harm."""

    task: TaskSettings


def recompute_result(evidence: dict[str, Any], code_dir: Path | None, site: LocalSite, digest: str) -> None:
    """Print the result if it follows from the totals. Raises OperatorError otherwise.

    Args:
        evidence: the fields of a file that ``check`` has verified.
        code_dir: the directory in which the auditor supplies a plug-in. No other plug-in is imported.
        site: this machine's site, whose consent the plug-in may need.
        digest: the value of ``--digest``, with which the operator agrees to run the plug-in.
    """
    task = msgspec.json.decode(evidence["study"], type=_Study).task
    if evidence.get("result_withheld"):
        raise OperatorError("the file has no totals", remedy="ask a member to export it with --totals")
    if "result" not in evidence:
        raise OperatorError("the file has no result of an analysis, so there is nothing to recompute")
    if not decode_tables(evidence["result"].encode()):
        raise OperatorError("the analysis has ended without a table, so there is nothing to recompute")
    if "totals" not in evidence:
        raise OperatorError("the file has no totals", remedy="ask a member to export it with --totals")
    if not task_type(task).declares_totals:
        _require_supplied(task, code_dir)

    study = compute_digest(evidence["study"].encode())
    bundle = None
    if task.bundle and code_dir:
        bundle = read_bundle(code_dir, task.bundle)
    totals = base64.b64decode(evidence["totals"])
    job = RecomputeJob(task=task, study=study, bundle=bundle, code_dir=code_dir, totals=totals)

    result = run_job(job, site, digest=digest)
    if result != evidence["result"].encode():
        raise OperatorError(
            "the totals give another result than the signed one", remedy="use the release that the sites ran"
        )
    click.echo("recomputed: the totals give exactly the signed result")
    click.echo("Not for publication: small counts follow from its exact figures.\n")
    print_tables(without_salt(decode_tables(result)), sites=())


def _require_supplied(task: TaskSettings, code_dir: Path | None) -> None:
    """Raise OperatorError unless the auditor supplies the plug-in in ``code_dir``.

    A matching ``task.code`` is not enough: a file could name any installed module, with its true hash.
    """
    if code_dir is None:
        raise OperatorError(
            f"the analysis is the plug-in {escape_unprintable(task.name)}, and recomputing runs its code",
            remedy="review that code, and give its directory with --code",
        )
    if task.bundle:
        return  # it runs only from its own files

    dotted_name, _, _ = resolve_factory(task.name).partition(":")
    module, _, _ = dotted_name.partition(".")
    sources = [code_dir / f"{module}.py", code_dir / module / "__init__.py"]
    is_supplied = module.isidentifier() and any(source.is_file() for source in sources)
    if not is_supplied:
        raise OperatorError(f"--code: {code_dir} has no module {escape_unprintable(module)}")
