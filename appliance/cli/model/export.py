"""``p2pfl-node model export``: writes a committed model to a file."""

import textwrap
from pathlib import Path

import click

from appliance.cli.jobs.consent import digest_option
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.jobs.runner import run_job
from appliance.cli.jobs.trainer_links import require_trusted_output
from appliance.cli.model.adapter_files import CONFIG_FILE, WEIGHTS_FILE
from appliance.cli.model.export_formats import Export
from appliance.cli.model.export_job import Converted, ExportJob
from appliance.cli.shared.model_options import VERSION, check_overwrite, model_api, study_option
from appliance.cli.shared.options import config_option
from appliance.cli.shared.progress import show_progress
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import load
from appliance.sdk.model_versions import describe_version
from appliance.system.files import state_errors, write_atomically


@click.command(short_help="Export a model version to a file.")
@config_option
@click.argument("version", type=VERSION)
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
    own: bool,
    force: bool,
    digest: str,
) -> None:
    """Export model VERSION (a number, best or latest) to a file, with its lineage entry as metadata.

    The model is verified against its digest. Formats that need the task's network run the study's code, and so
    need this site's consent if that is another member's.
    """
    if complete and form != "safetensors":
        raise OperatorError("--complete applies only to --format safetensors")
    if adapter_config and form != "peft":
        raise OperatorError("--adapter-config applies only to --format peft")

    if out.name in ("", ".."):
        out = out.resolve()  # the metadata file is named after it
    config = load(file)
    metadata_file = out.with_name(out.name + ".json")
    targets = [out / CONFIG_FILE, out / WEIGHTS_FILE] if form == "peft" else [out]
    check_overwrite(*targets, metadata_file, force=force)

    api = model_api(config, study)
    entry = api.lineage_entry(version, study)
    description = describe_version(version, entry)
    with show_progress(f"reading {description}"):
        model = api.model(entry)
        details = api.study(entry.study, archived=True)
    settings = details.study
    conversion = Export(config=config, study=settings, entry=entry, model=model, form=form, own=own)

    if conversion.needs_task(complete=complete, adapter_config=adapter_config):
        bundle = api.bundle(settings.task.bundle) if settings.task.bundle else None
        job = ExportJob(
            config=config,
            study=settings,
            entry=entry,
            model=model,
            form=form,
            own=own,
            complete=complete,
            adapter_config=adapter_config,
            bundle=bundle,
        )
        converted = run_job(job, LocalSite(file=file, config=config), digest=digest)
    else:
        with show_progress(f"converting {description}"):
            content = conversion.convert(complete=complete, adapter_config=adapter_config)
        converted = Converted(content=content, notes=conversion.notes)

    files = _assign_paths(converted.content, targets)
    metadata = conversion.metadata(converted.content, converted.torch_version)
    require_trusted_output(out)
    with show_progress(f"writing {out.name}"):
        if form == "peft":
            with state_errors("create", out):
                out.mkdir(exist_ok=True)
        for path, file_content in files.items():
            _write_verified(path, file_content, overwrite=force)
        _write_verified(metadata_file, metadata + b"\n", overwrite=force)

    size = sum(len(file_content) for file_content in files.values())
    click.echo(f"{out}: {description}, {form}, {size} bytes; {metadata_file}: metadata")
    for note in converted.notes:
        text = textwrap.fill(escape_unprintable(note), width=80, break_on_hyphens=False)
        click.echo(text, err=True)


def _write_verified(path: Path, content: bytes, *, overwrite: bool) -> None:
    write_atomically(path, content, mode=0o644, overwrite=overwrite)
    if path.read_bytes() != content:
        raise OperatorError(f"{path} differs from what was written to it; check the disk")


def _assign_paths(content: bytes | dict[str, bytes], targets: list[Path]) -> dict[Path, bytes]:
    """Return the content of each target. Raises OperatorError if the study's code has returned other files."""
    if isinstance(content, dict):
        expected_names = {path.name for path in targets}
        if len(targets) > 1 and content.keys() == expected_names:
            return {path: content[path.name] for path in targets}
    elif len(targets) == 1:
        return {targets[0]: content}
    raise OperatorError("the study's code has returned other files than this format has; nothing was written")
