"""The part of ``p2pfl-node check`` that reads the site's data. It runs in the trainer's Python.

That may be a site's own (``P2PFL_PYTHON``), so this module imports only the libraries that the trainer needs.
"""

import contextlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec import Struct

import appliance
from appliance.aggregation.column_statistics import columns_to_report
from appliance.cli.shared.model_options import trainer_dir
from appliance.cli.shared.row_counts import no_metrics_warning, rounding_report, wrap_warning
from appliance.cli.shared.task_errors import task_errors
from appliance.common.errors import ApplianceError, OperatorError, StateError
from appliance.common.ids import compute_digest
from appliance.config.config import Config
from appliance.config.toml import read_config_text
from appliance.federation.secagg.encoding import incompressible_bytes
from appliance.protocol.study import InitialModel, Study
from appliance.site.client import INSTALLED
from appliance.trainer.privacy.restore_record import RECORD_NAME
from appliance.trainer.task_code import CodeMismatchError

TRAINER_ENVIRONMENT = Path("/etc/sysconfig/p2pfl-trainer")


class DryRun(Struct, frozen=True):
    """A dry run's report, and its initial model's metadata, which is empty for an analysis.

    Attributes:
        exact_bytes: the part of the model that a sum does not compress.
    """

    report: str
    model: InitialModel = InitialModel(compute_digest(b""))
    exact_bytes: int = 0


class _Failure(Struct, frozen=True):
    reason: str
    is_code_mismatch: bool


def trainer_python(config: Config) -> str:
    """Return ``P2PFL_PYTHON`` from the environment, or else as the installed trainer service has it; or ""."""
    if "P2PFL_PYTHON" in os.environ or config.state != INSTALLED or not TRAINER_ENVIRONMENT.exists():
        return os.environ.get("P2PFL_PYTHON", "")
    values = re.findall(r"(?m)^\s*P2PFL_PYTHON\s*=(.*)", read_config_text(TRAINER_ENVIRONMENT))
    return values[-1].strip().strip("\"'") if values else ""


def dry_run(config: Config, study: Study, initial: bytes | None, python: str = "") -> DryRun:
    """Try a study on this site's data, in another Python if one is given. Raises OperatorError."""
    if not python:
        return _run_training(config, study, initial) if study.kind.has_model else _run_analysis(config, study)
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as directory:
        for package in ("appliance", "p2pfl_node"):  # without the libraries, which are compiled for this Python
            Path(directory, package).symlink_to(Path(appliance.__file__).parents[1] / package)
        request, response = Path(directory, "request"), Path(directory, "response")
        request.write_bytes(msgspec.msgpack.encode((config, study, initial), enc_hook=str))
        command, environment = [python, "-P", "-m", __name__, directory], {**os.environ, "PYTHONPATH": directory}
        try:
            process = subprocess.run(command, env=environment, stderr=subprocess.PIPE, check=False)  # noqa: S603 - the operator's own Python
        except OSError as error:
            raise OperatorError(f"P2PFL_PYTHON: {python} can't be run ({error.strerror})") from None
        if not response.exists():
            last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise OperatorError(f"P2PFL_PYTHON: {python} has exited with status {process.returncode}: {last_line}")
        sys.stderr.write(process.stderr.decode(errors="replace"))
        result, failure = msgspec.msgpack.decode(response.read_bytes(), type=tuple[DryRun, _Failure | None])
    if failure is not None:
        raise (CodeMismatchError if failure.is_code_mismatch else OperatorError)(failure.reason)
    return DryRun("\n".join([*report_rows("python", [python]), result.report]), result.model, result.exact_bytes)


def _serve(directory: Path) -> None:
    content, result, failure = (directory / "request").read_bytes(), DryRun(""), None
    request = msgspec.msgpack.decode(content, type=tuple[Config, Study, bytes | None], dec_hook=lambda kind, x: kind(x))
    try:
        result = dry_run(*request)
    except ApplianceError as error:
        failure = _Failure(str(error), isinstance(error, CodeMismatchError))
    (directory / "response").write_bytes(msgspec.msgpack.encode((result, failure)))


def _run_analysis(config: Config, study: Study) -> DryRun:
    from appliance.cli.check.analysis import dry_run_analysis  # noqa: PLC0415 - only analyses need it

    report = dry_run_analysis(config, study)
    return DryRun("\n".join(row for heading, lines in report.items() for row in report_rows(heading, lines)))


def _run_training(config: Config, study: Study, initial: bytes | None) -> DryRun:
    from appliance.trainer.evaluation import MIN_VALIDATION_SAMPLES  # noqa: PLC0415 - imports PyTorch (slow)
    from appliance.trainer.process.study_session import create_trainer  # noqa: PLC0415 - imports PyTorch (slow)

    code_dir = config.studies.code
    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as cache,
        task_errors(f"the task {study.task.name} fails with this site's data", code_dir),
    ):
        try:
            _copy_privacy_ledger(config, study, Path(cache))
            trainer = create_trainer(
                study, config.data, config.trainer, Path(cache), code_dir, node=config.node, strict=True
            )
            model = trainer.initial_model(initial)
            is_known = initial is not None or study.initial is None  # otherwise a new model stands in for it
            sizes = trainer.classes, columns_to_report(model) if is_known else 0, len(model)
            metadata = InitialModel(compute_digest(model), "", *sizes, trainer.metrics, trainer.is_multi_label)
            report = trainer.dry_run(model)
            columns = trainer.task.notes if study.task.name == "tabular" else ()
            training, validation = len(trainer.task.training), len(trainer.task.held_out)
            rounding = rounding_report(study.privacy, training, validation)
            warning = no_metrics_warning(study.privacy, validation, MIN_VALIDATION_SAMPLES)
            lines = [report, *report_rows("columns", columns), *report_rows("rounding", rounding), warning]
            return DryRun("\n".join(filter(None, lines)), metadata, incompressible_bytes(model))
        except StateError as error:  # the operator must find the ledger, not its copy
            raise OperatorError(str(error.for_original(f"{trainer_dir(config)}/privacy", f"{cache}/privacy"))) from None


def _copy_privacy_ledger(config: Config, study: Study, directory: Path) -> None:
    """Let a dry run see the budget that is spent, without charging the ledger."""
    names = () if study.privacy.epsilon is None else (f"{study.task.data}.json", RECORD_NAME)
    for name in (Path("privacy", each) for each in names):
        with contextlib.suppress(FileNotFoundError, PermissionError):
            content = (trainer_dir(config) / name).read_bytes()
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_bytes(content)


def report_rows(heading: str, lines: Iterable[str]) -> list[str]:
    return [f"  {'' if index else heading:12}{wrap_warning(text, ' ' * 14)}" for index, text in enumerate(lines)]


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
