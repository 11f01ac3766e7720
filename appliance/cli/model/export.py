"""``p2pfl-node model export``: writes a committed model to a file."""

import hashlib
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import click
from msgspec import UNSET
from msgspec.structs import replace

from appliance.aggregation.score_statistics import merge_small_bins
from appliance.cli.shared.help_layout import Command, Section
from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.model_options import (
    VERSION,
    check_overwrite,
    choose_study,
    study_option,
    warn_of_restarted_selection,
)
from appliance.cli.shared.options import config_option, digest_option
from appliance.cli.shared.progress import show_progress
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import wrap
from appliance.common.zero_copy import Buffer, read_chunks
from appliance.config.config import load
from appliance.sdk.client import NodeApi
from appliance.sdk.model_versions import describe_version
from appliance.sdk.views.data import ROW_LIMIT_NOTE
from appliance.sdk.views.models import LineageEntry
from appliance.system.files import state_errors, write_atomically
from appliance.system.temp_files import SpoolFile
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.local_site import LocalSite
from appliance.trainer_jobs.model.adapter_files import CONFIG_FILE, WEIGHTS_FILE
from appliance.trainer_jobs.model.export_formats import Export
from appliance.trainer_jobs.model.export_job import Converted, ExportJob
from appliance.trainer_jobs.model.own_model import ScriptModelJob, find_base
from appliance.trainer_jobs.site_python import prepared_config
from appliance.trainer_jobs.trainer_directory import can_read_trainer_dir
from appliance.trainer_jobs.trainer_links import require_trusted_output

_WITHHELD_NOTE = "The metadata omits this version's metrics, as the report does: they could reveal a site's counts."
_GLOBAL_MODEL_NOTE = "This is the global model only. If this site has a personalized one, that needs sudo and --own."


@click.command(
    cls=Command,
    short_help="Export a model version to a file.",
    examples={
        "Export the weights of the best model": "p2pfl-node model export best --study risk --out risk.safetensors",
        "Export a language model for transformers": (
            "p2pfl-node model export best --study chat --dtype network --tied-once --out model.safetensors"
        ),
        "Export gradient-boosted trees for LightGBM": (
            "p2pfl-node model export best --study risk --format lightgbm --out risk.txt"
        ),
    },
    sections=[
        Section(title="Model", names=["--study", "--own"]),
        Section(
            title="Output",
            names=["--out", "--format", "--complete", "--dtype", "--tied-once", "--adapter-config", "--force"],
        ),
    ],
)
@config_option
@click.argument("version", type=VERSION, default="best")
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    required=True,
    help="Output file, or directory for peft; metadata goes to FILE.json.",
)
@click.option(
    "--format",
    "form",
    type=click.Choice(["safetensors", "committed", "torch", "onnx", "peft", "lightgbm"]),
    default="safetensors",
    show_default=True,
    help="Weights for load_state_dict, the committed bytes, a torch.export program (.pt2), an ONNX model, a PEFT "
    "adapter, or trees for LightGBM.",
)
@click.option("--complete", is_flag=True, help="Add the task's frozen tensors to a safetensors file.")
@click.option(
    "--dtype",
    type=click.Choice(["float32", "network"]),
    default="float32",
    show_default=True,
    help="Write a safetensors file in float32, or each tensor in its dtype in the network, such as bfloat16.",
)
@click.option("--tied-once", is_flag=True, help="Write tied tensors to a safetensors file under their first name only.")
@click.option(
    "--adapter-config",
    type=click.Path(path_type=Path),
    help="The adapter_config.json of a program that did not record it.",
)
@click.option("--own", is_flag=True, help="Export the personalized model, with this site's local model or layers.")
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@study_option
@digest_option
def export(
    file: Path,
    version: Version | str,
    out: Path,
    form: str,
    study: StudyName | None,
    *,
    adapter_config: Path | None,
    complete: bool,
    dtype: str,
    tied_once: bool,
    own: bool,
    force: bool,
    digest: str,
) -> None:
    """Export model VERSION (a number, best or latest) to a file, with its lineage entry as metadata.

    The default is best. If the study's script reports no metrics, that is the latest model.

    The model is verified against its digest. Formats that need the task's network run the study's code, and so
    need this site's consent if that is another member's.
    """
    has_network_dtypes = dtype == "network"
    weights_options = {"--complete": complete, "--dtype": has_network_dtypes, "--tied-once": tied_once}
    _validate_options(form, weights_options, adapter_config)
    config = load(file)
    if own and not can_read_trainer_dir(config):
        raise OperatorError(
            "--own needs this site's local model, which you can't read",
            remedy="run this command with sudo, or remove --own to export the global model",
        )
    output = _Output.for_format(out, form, overwrite=force)
    check_overwrite(*output.model_files, output.metadata_file, force=force)

    api = NodeApi(config.state)
    study = choose_study(api, study)
    entry = api.lineage_entry(version, study)
    details = api.study(entry.study, archived=True)
    script_model = None
    if own and task_type(details.study.task).runs_program:
        script_model = run_job(ScriptModelJob(config=config, study=details.study), LocalSite(file=file, config=config))
        entry = find_base(script_model, api.lineage(entry.study), required=None if version == "best" else entry)
        version = entry.version

    description = describe_version(version, entry)
    with show_progress(f"reading {description}"):
        model = _download(api, entry, output)
    warn_of_restarted_selection(version, details.view)
    if _withholds_metrics(api, entry):
        entry = replace(entry, metrics=None, margins={})
        _print_notes([_WITHHELD_NOTE])
    elif entry.metrics is not None and entry.metrics.scores is not UNSET:
        scores = merge_small_bins(entry.metrics.scores, details.view.data.rows_per_person)
        entry = replace(entry, metrics=replace(entry.metrics, scores=scores))

    if entry.metrics is not None and details.view.data.limits_rows_per_person:
        _print_notes([ROW_LIMIT_NOTE])

    conversion = Export(
        config=config,
        study=details.study,
        entry=entry,
        model=model,
        form=form,
        own=own,
        has_network_dtypes=has_network_dtypes,
        has_tied_once=tied_once,
        script_model=script_model,
    )
    if details.study.is_evaluation_only and details.source_study:
        conversion.source = {"study": details.source_study, "version": details.source_version}

    torch_version = ""
    if conversion.needs_task(complete=complete, adapter_config=adapter_config):
        job = _create_job(conversion, api, complete=complete, adapter_config=adapter_config)
        converted = run_job(job, LocalSite(file=file, config=config), digest=digest)
        content = _accept_result(conversion, converted)
        torch_version = converted.torch_version
    else:
        with show_progress(f"converting {description}"):
            content = conversion.convert(complete=complete, adapter_config=adapter_config)

    size = _write_files(output, conversion, content, torch_version)
    click.echo(f"{output.path}: {description}")
    click.echo(wrap(f"{form}, {size} bytes; {output.metadata_file}: metadata", "  "))
    _print_notes(conversion.notes)
    if form in ("safetensors", "committed") and out.suffix.lower() in (".pt", ".pth"):
        _print_loading_line(out)
    if not can_read_trainer_dir(config):
        _print_notes([_GLOBAL_MODEL_NOTE])


@dataclass(frozen=True, slots=True, kw_only=True)
class _Output:
    """The files that an export writes.

    Attributes:
        path: the file or directory that --out names.
        model_files: ``path`` itself, or for a PEFT adapter, the files in that directory.
        overwrite: whether existing files may be replaced.
    """

    path: Path
    model_files: list[Path]
    metadata_file: Path
    overwrite: bool

    @classmethod
    def for_format(cls, path: Path, form: str, *, overwrite: bool) -> "_Output":
        if path.name in ("", ".."):  # "." and ".." have no name from which to derive the metadata file's name
            path = path.resolve()
        metadata_file = path.with_name(path.name + ".json")

        if form == "peft":
            model_files = [path / CONFIG_FILE, path / WEIGHTS_FILE]
        else:
            model_files = [path]
        return cls(path=path, model_files=model_files, metadata_file=metadata_file, overwrite=overwrite)


def _withholds_metrics(api: NodeApi, entry: LineageEntry) -> bool:
    """Return whether the study's report would omit a version's pooled metrics."""
    if entry.metrics is None:
        return False
    groups = api.summary(entry.study).groups
    if not groups:
        return False

    total = groups[-1]
    has_other_rows = entry.metrics.samples != total.rows and not entry.margins
    return total.is_withheld or has_other_rows


def _download(api: NodeApi, entry: LineageEntry, output: _Output) -> Buffer:
    """Return the verified model, in a file without a name. That file is on the output's disk: /tmp may be memory."""
    require_trusted_output(output.path)
    spool = SpoolFile(output.metadata_file.parent)
    for chunk in api.model_chunks(entry):
        spool.write(chunk)
    return spool.buffer()


def _validate_options(form: str, weights_options: dict[str, bool], adapter_config: Path | None) -> None:
    for option, is_given in weights_options.items():
        if is_given and form != "safetensors":
            raise OperatorError(f"{option} applies only to --format safetensors")
    if adapter_config and form != "peft":
        raise OperatorError("--adapter-config applies only to --format peft")


def _create_job(conversion: Export, api: NodeApi, *, complete: bool, adapter_config: Path | None) -> ExportJob:
    """Return the job that converts the model with the study's task. Fetches the study's bundle, if it has one."""
    bundle_digest = conversion.study.task.bundle
    bundle = api.bundle(bundle_digest) if bundle_digest else None

    return ExportJob(
        config=prepared_config(conversion.config, conversion.study),
        study=conversion.study,
        entry=conversion.entry,
        model=conversion.model_bytes,
        form=conversion.form,
        own=conversion.own,
        complete=complete,
        adapter_config=adapter_config,
        bundle=bundle,
        source=conversion.source,
    )


def _accept_result(conversion: Export, converted: Converted) -> Buffer | dict[str, bytes]:
    """Return the export that a job's result stands for, and keep the job's notes."""
    conversion.notes += converted.notes
    if conversion.form == "safetensors" and isinstance(converted.content, bytes):
        return conversion.weights(from_task=converted.content)
    return converted.content


def _write_files(output: _Output, conversion: Export, content: Buffer | dict[str, bytes], torch_version: str) -> int:
    """Write the converted model and its metadata. Return the size of the model's files in bytes."""
    files = _assign_paths(content, output.model_files)

    require_trusted_output(output.path)
    with show_progress(f"writing {output.path.name}"):
        if conversion.form == "peft":
            with state_errors("create", output.path):
                output.path.mkdir(exist_ok=True)
        digests = {path: _write_verified(path, file, overwrite=output.overwrite) for path, file in files.items()}
        metadata = conversion.metadata(digests.get(output.path), torch_version)
        _write_verified(output.metadata_file, metadata + b"\n", overwrite=output.overwrite)

    return sum(len(file) for file in files.values())


def _print_notes(notes: list[str]) -> None:
    for note in notes:
        text = textwrap.fill(escape_unprintable(note), width=80, break_on_hyphens=False)
        click.echo(text, err=True)


def _print_loading_line(path: Path) -> None:
    _print_notes([f"{path.name} holds safetensors, which torch.load can't read. Load it with:"])
    click.echo(f"  state_dict = safetensors.torch.load_file({str(path)!r})", err=True)


def _write_verified(path: Path, content: Buffer, *, overwrite: bool) -> Digest:
    """Write a file one chunk at a time, read it again, and return its digest."""
    hasher = hashlib.sha256()

    def hashed_chunks() -> Iterator[bytes | memoryview]:
        for chunk in read_chunks(content):
            hasher.update(chunk)
            yield chunk

    write_atomically(path, hashed_chunks(), mode=0o644, overwrite=overwrite)
    with state_errors("read", path), path.open("rb") as file:
        if hashlib.file_digest(file, "sha256").digest() != hasher.digest():
            raise OperatorError(f"{path} differs from what was written to it", remedy="check the disk")
    return f"sha256:{hasher.hexdigest()}"


def _assign_paths(content: Buffer | dict[str, bytes], targets: list[Path]) -> dict[Path, Buffer]:
    """Return the content of each target. Raises OperatorError if the study's code has returned other files."""
    if isinstance(content, dict):
        expected_names = {path.name for path in targets}
        if len(targets) > 1 and content.keys() == expected_names:
            return {path: content[path.name] for path in targets}
    elif len(targets) == 1:
        return {targets[0]: content}
    raise OperatorError("the study's code has returned other files than this format has; nothing was written")
