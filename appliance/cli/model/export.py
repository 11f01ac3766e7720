"""``p2pfl-node model export``: writes a committed model to a file."""

import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import click

from appliance.cli.model.adapter_files import CONFIG_FILE, WEIGHTS_FILE
from appliance.cli.model.export_formats import Export
from appliance.cli.shared.model_options import VERSION, check_overwrite, model_api, study_option
from appliance.cli.shared.options import config_option
from appliance.cli.shared.progress import show_progress
from appliance.cli.shared.service_user import TRAINER_USER, run_as_service
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.approvals import Approvals
from appliance.config.config import Config, load
from appliance.protocol.bundle import Bundle
from appliance.sdk.client import NodeApi
from appliance.sdk.model_versions import describe_version
from appliance.sdk.views.studies import StudyDetails
from appliance.system.files import state_errors, write_atomically


class _Converted(NamedTuple):
    content: bytes | dict[str, bytes]
    metadata: bytes
    notes: list[str]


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
) -> None:
    """Export model VERSION (a number, best or latest) to a file, with its lineage entry as metadata.

    The model is verified against its digest.
    """
    if complete and form != "safetensors":
        raise OperatorError("--complete applies only to --format safetensors")
    if adapter_config and form != "peft":
        raise OperatorError("--adapter-config applies only to --format peft")
    out = out if out.name not in ("", "..") else out.resolve()
    config, metadata_file = load(file), out.with_name(out.name + ".json")
    targets = [out / CONFIG_FILE, out / WEIGHTS_FILE] if form == "peft" else [out]
    check_overwrite(*targets, metadata_file, force=force)
    api = model_api(config, study)
    entry = api.lineage_entry(version, study)
    description = describe_version(version, entry)
    with show_progress(f"reading {description}"):
        model, details = api.model(entry), api.study(entry.study, archived=True)
    settings = details.study
    job = Export(config, settings, entry, model, form, own, _approved_bundle(file, config, api, details))

    def convert() -> _Converted:
        with show_progress(f"converting {description}"), job.cleanup:
            return _Converted(*job.convert(complete=complete, adapter_config=adapter_config), job.notes)

    # Another site's code must not run as root, beside the node's keys.
    is_foreign = settings.task.bundle and not settings.task.is_script
    content, metadata, notes = run_as_service(TRAINER_USER, config if is_foreign else None, convert, _Converted)
    with show_progress(f"writing {out.name}"):
        if isinstance(content, dict):
            with state_errors("create", out):
                out.mkdir(exist_ok=True)
        files = {out / name: each for name, each in content.items()} if isinstance(content, dict) else {out: content}
        for path, written in {**files, metadata_file: metadata + b"\n"}.items():
            write_atomically(path, written, 0o644, overwrite=force)
            if path.read_bytes() != written:
                raise OperatorError(f"{path} differs from what was written to it; check the disk")
    click.echo(f"{out}: {description}, {form}, {sum(map(len, files.values()))} bytes; {metadata_file}: metadata")
    for note in notes:
        click.echo(textwrap.fill(escape_unprintable(note), 80, break_on_hyphens=False), err=True)


def _approved_bundle(file: Path, config: Config, api: NodeApi, details: StudyDetails) -> Callable[[], Bundle | None]:
    """Read a task's bundle. The result raises OperatorError if this site may not run it: most formats don't need to."""
    study = details.study
    try:
        if study.task.bundle and not study.task.is_script:
            if config.node in details.refused_by:
                raise OperatorError(f"this site has refused the study {study.name}")
            Approvals.of_node(file, config.studies).require(study)
            bundle = api.bundle(study.task.bundle)
            return lambda: bundle
    except OperatorError as error:
        problem = f"this format runs the study's code, but {error}"

        def refuse() -> None:
            raise OperatorError(problem)

        return refuse
    return lambda: None
