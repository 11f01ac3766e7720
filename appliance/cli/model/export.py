"""``p2pfl-node model export``: writes a committed model to a file."""

import functools
from pathlib import Path

import click
import msgspec

from appliance.aggregation.model_schema import Schema, find_schema_difference
from appliance.aggregation.trees.forest import parse_forest
from appliance.aggregation.trees.lightgbm_text import to_lightgbm
from appliance.cli.shared.model_options import VERSION, check_overwrite, model_api, study_option, trainer_dir
from appliance.cli.shared.options import config_option
from appliance.cli.shared.progress import show_progress
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.config.config import Config, load
from appliance.config.initial_schema import model_schema
from appliance.config.tabular_options import parse_options
from appliance.protocol.study import Study
from appliance.sdk.model_versions import describe_version
from appliance.sdk.views.models import LineageEntry
from appliance.system.files import write_atomically
from appliance.tables.read_mode import read_mode

METADATA_FILE = "p2pfl-node.json"
"""Name of the metadata file inside an exported .pt2 archive. Every export also writes the metadata to FILE.json."""
_LOCAL_MODEL_WARNING = (
    "this program includes a local model trained on one site's data alone; it should not leave that site"
)


@click.command(short_help="Export a model version to a file.")
@config_option
@click.argument("version", type=VERSION)
@click.option("--out", type=click.Path(path_type=Path), required=True, help="Output file; metadata goes to FILE.json.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["safetensors", "torch", "lightgbm"]),
    default="safetensors",
    show_default=True,
    help="The weights as committed, a torch.export program (.pt2), or trees for LightGBM.",
)
@click.option("--own", is_flag=True, help="Export the personalized model, with this site's local model or layers.")
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@study_option
def export(
    file: Path, version: Version | str, out: Path, form: str, study: StudyName | None, *, own: bool, force: bool
) -> None:
    """Export model VERSION (a number, best or latest) to a file, with its lineage entry as metadata.

    The model is verified against its digest.
    """
    if own and form != "torch":
        raise OperatorError("--own combines the global model and this site's part into one program: add --format torch")
    config, metadata_file = load(file), out.with_name(out.name + ".json")
    check_overwrite(out, metadata_file, force=force)
    api = model_api(config, study)
    entry = api.lineage_entry(version, study)
    description = describe_version(version, entry)
    with show_progress(f"reading {description}") as progress:
        content = api.model(entry)
        progress.update(f"converting {description}", 1, 3)
        settings = api.study(entry.study, archived=True).study
        content, metadata = _convert(config, settings, entry, content, form, own=own)
        progress.update(f"writing {out.name}", 2, 3)
        for path, written in ((out, content), (metadata_file, metadata + b"\n")):
            write_atomically(path, written, 0o644, overwrite=force)
            if path.read_bytes() != written:
                raise OperatorError(f"{path} differs from what was written to it; check the disk")
    click.echo(f"{out}: {description}, {form}, {len(content)} bytes; {metadata_file}: metadata")


def _convert(
    config: Config, study_config: Study, entry: LineageEntry, content: bytes, form: str, *, own: bool
) -> tuple[bytes, bytes]:
    """Return a model in the export format, and its metadata."""
    schema = model_schema(content, study_config)
    described: dict[str, object] = {"schema": schema} if schema else {}
    metadata = _export_metadata(entry, config.cluster.name, form, **described)
    if own and schema and schema.label and not schema.classes:
        raise OperatorError("a regression has no personalized model; remove --own")
    if form == "lightgbm":
        if not study_config.has_trees or schema is None:
            raise OperatorError(f"the study {entry.study} has no trees; use --format torch, or study new --model trees")
        if not (forest := parse_forest(content)).finished:
            raise OperatorError(f"version {entry.version} has no finished tree; export a later one")
        content = to_lightgbm(forest, [*schema.numbers, *schema.categories])
        metadata = _export_metadata(entry, config.cluster.name, form, **described, task=study_config.task)
    if form == "torch":
        from appliance.trainer import task_loader  # noqa: PLC0415 - imports PyTorch
        from appliance.trainer.export import TORCH_VERSION, export_program  # noqa: PLC0415 - imports PyTorch
        from appliance.trainer.local_layer_store import LocalLayerStore  # noqa: PLC0415 - only this format needs it
        from appliance.trainer.personalization.ensemble import load_personalized  # noqa: PLC0415 - imports PyTorch
        from appliance.trainer.tabular.calibration import recalibrate  # noqa: PLC0415 - imports PyTorch
        from appliance.trainer.trees.model import load_model  # noqa: PLC0415 - imports PyTorch

        settings = study_config.task
        # Record the PyTorch version: exported programs are not guaranteed to load in another one.
        extra = {"task": settings, "torch": TORCH_VERSION, **({"warning": _LOCAL_MODEL_WARNING} if own else {})}
        metadata = _export_metadata(entry, config.cluster.name, form, **described, **extra)
        if settings.data not in config.data:
            raise OperatorError(f"this site has no dataset {settings.data}, which is needed to test the program")
        task = task_loader.load(
            settings, config.data[settings.data], config.state / "data", config.studies.code, read_mode(study_config)
        )
        if difference := find_schema_difference(schema or Schema(), task.model_schema()):
            raise OperatorError(f"this site's task no longer matches the model: {difference}")
        layers = LocalLayerStore(trainer_dir(config), study_config) if own and task.local_layers else None
        personalized = (
            load_personalized(trainer_dir(config), entry.study, entry.digest, task) if own and not layers else None
        )
        content = export_program(
            task,
            recalibrate(content, entry.metrics),
            {METADATA_FILE: metadata.decode()},
            study_config.training.seed,
            personalized,
            layer_store=layers,
            load=functools.partial(load_model, parse_options(settings.options)) if study_config.has_trees else None,
        )
    return content, metadata


def _export_metadata(entry: LineageEntry, cluster: str, file_format: str, **extra: object) -> bytes:
    """Return an export's metadata as JSON. ``extra`` adds keys such as the task, which names the input columns."""
    # An export may be passed on, and the sites share their results only with the members.
    omitted = ("here", "answer", "sites")
    lineage = {name: getattr(entry, name) for name in entry.__struct_fields__ if name not in omitted}
    metadata = {
        "cluster": cluster,
        "version": entry.version,
        "digest": entry.digest,
        "format": file_format,
        "lineage": lineage,
        **extra,
    }
    return msgspec.json.format(msgspec.json.encode(metadata), indent=2)
