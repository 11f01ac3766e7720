"""``p2pfl-node model``: lists, exports, applies, compares and rolls back committed global models."""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec
import safetensors.numpy
from numpy.typing import NDArray

from appliance.aggregation.model_diff import Distance, compare_models
from appliance.aggregation.serialization import STATE_PREFIX
from appliance.cli.options import config_option
from appliance.cli.site_results import print_site_results
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.metrics import ACCURACY, MetricSpec
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config, load
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry
from appliance.protocol.operator_requests import RollBack
from appliance.site.client import INSTALLED
from appliance.storage.files import write_atomically

if TYPE_CHECKING:  # imports PyTorch (slow)
    from appliance.trainer.personalization.ensemble import PersonalizedModel

COMMIT_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.2
VERSION = click.IntRange(min=0, max=2**62 - 1)
study_option = click.option("--study", help="Study name.  [default: the most recently trained study]")
METADATA_FILE = "p2pfl-node.json"
"""Name of the metadata file inside an exported .pt2 archive. Every export also writes the metadata to FILE.json."""


_TRAINER_SERVICE_DIR = Path("/var/lib/p2pfl-trainer")
_LOCAL_MODEL_WARNING = (
    "this program includes a local model trained on one site's data alone; it should not leave that site"
)


@click.group(short_help="List, export, apply, compare and roll back models.")
def model() -> None:
    """List, export, apply, compare and roll back committed global models."""


@model.command(name="list")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/lineage.")
@click.option("--sites", "by_site", is_flag=True, help="List each site's results for the best and recent versions.")
@study_option
def list_(file: Path, study: StudyName | None, *, as_json: bool, by_site: bool) -> None:
    """List a study's model versions with their metrics, oldest first.

    "local" is the watched metric of this site's predictions on its own validation set. "disk" shows whether the model
    file is stored on this node.
    """
    api = NodeApi(load(file).state)
    if as_json:
        click.echo(msgspec.json.encode(api.lineage(study)))
        return
    lineage = api.lineage(study)
    if not lineage:
        return
    view = next((details.view for details in api.studies() if details.study.name == lineage[-1].study), None)
    metric = ACCURACY if view is None else MetricSpec(view.watch, view.better)
    if not by_site:
        click.echo("version  accuracy    loss   local  updates  time (UTC)        digest        disk")
        for entry in lineage:
            click.echo(_format_entry(entry, metric))
    elif results := {entry.version: entry.sites for entry in lineage if entry.sites}:
        print_site_results(results, metric)
    else:
        click.echo('No site has shared results. That needs privacy.site_metrics = "shared".')
    if view is not None and view.best is not None:
        click.echo(f"Version {view.best.version} is the best by {metric.name.replace('_', ' ')}.")


def _format_entry(entry: LineageEntry, metric: MetricSpec) -> str:
    timestamp = datetime.fromtimestamp(entry.committed_at, UTC).strftime("%Y-%m-%d %H:%M")
    note = (
        ""
        if entry.rolled_back_to is None
        else f"\n         rolled back to version {entry.rolled_back_to}: {escape_unprintable(entry.because)}"
    )
    global_metrics = f"{'-':>8}  {'-':>6}"
    if entry.metrics is not None:
        accuracy = f"{entry.metrics.accuracy:.4f}" if entry.metrics.has_accuracy else "-"
        global_metrics = f"{accuracy:>8}  {entry.metrics.loss:6.4f}"
        extra = {metric.name: metric.get_value(entry.metrics)} if metric.name not in ("accuracy", "loss") else {}
        values = (extra | entry.metrics.own).items()
        extra_text = ", ".join(f"{name.replace('_', ' ')} {value:g}" for name, value in values if value is not None)
        note = (extra_text and f"\n         {extra_text}") + note
    if limited := [site for site, result in entry.sites.items() if result.limited]:
        note += f"\n         limited in the round from this version: {escape_unprintable(format_names(limited))}"
    value = None if entry.answer is None else metric.get_value(entry.answer)
    local_metric = "-" if value is None else f"{value:.4f}"
    return (
        f"{entry.version:7}  {global_metrics}  {local_metric:>6}  {entry.updates:3}/{entry.members:<3}  "
        f"{timestamp}  {entry.digest.removeprefix('sha256:')[:12]}  {'yes' if entry.here else '-':4}{note}"
    )


@model.command(short_help="Export a model version to a file.")
@config_option
@click.argument("version", type=VERSION)
@click.option("--out", type=click.Path(path_type=Path), required=True, help="Output file; metadata goes to FILE.json.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["safetensors", "torch"]),
    default="safetensors",
    show_default=True,
    help="The weights as committed, or a torch.export program (.pt2) for serving.",
)
@click.option("--own", is_flag=True, help="Export the personalized model, which includes this site's local model.")
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@study_option
def export(
    file: Path, version: Version, out: Path, form: str, study: StudyName | None, *, own: bool, force: bool
) -> None:
    """Export model VERSION to a file, verified against its digest, with its lineage entry as metadata."""
    if own and form != "torch":
        raise OperatorError("--own combines two models into one program: add --format torch")
    config, metadata_file = load(file), out.with_name(out.name + ".json")
    _check_overwrite(out, metadata_file, force=force)
    api = NodeApi(config.state)
    entry = api.lineage_entry(version, study)
    content = api.model(entry)
    metadata = _export_metadata(entry, config.cluster.name, form)
    if form == "torch":
        from appliance.trainer import task_loader  # noqa: PLC0415 - imports PyTorch
        from appliance.trainer.export import TORCH_VERSION, export_program  # noqa: PLC0415 - imports PyTorch
        from appliance.trainer.personalization.ensemble import load_personalized  # noqa: PLC0415 - imports PyTorch

        study_config = api.study(entry.study).study
        settings = study_config.task
        # Record the PyTorch version: exported programs are not guaranteed to load in another one.
        extra = {"task": settings, "torch": TORCH_VERSION, **({"warning": _LOCAL_MODEL_WARNING} if own else {})}
        metadata = _export_metadata(entry, config.cluster.name, form, **extra)
        personalized = load_personalized(_trainer_dir(config), entry.study, entry.digest) if own else None
        if settings.data not in config.data:
            raise OperatorError(f"this site has no dataset {settings.data}, which is needed to test the program")
        task = task_loader.load(settings, config.data[settings.data], config.state / "data", config.studies.code)
        content = export_program(
            task, content, {METADATA_FILE: metadata.decode()}, study_config.training.seed, personalized
        )
    for path, written in ((out, content), (metadata_file, metadata + b"\n")):
        write_atomically(path, written, 0o644, overwrite=force)
        if path.read_bytes() != written:
            raise OperatorError(f"{path} differs from what was written to it; check the disk")
    click.echo(f"{out}: version {version}, {form}, {len(content)} bytes; {metadata_file}: metadata")


def _trainer_dir(config: Config) -> Path:
    """Return the trainer's state directory. The installed trainer service has a separate one."""
    default = config.state / "trainer"
    return _TRAINER_SERVICE_DIR if config.state == INSTALLED and not default.exists() else default


def _check_overwrite(*paths: Path, force: bool) -> None:
    for path in paths:
        if path.exists() and not force:
            raise OperatorError(f"{path} already exists; use --force to overwrite it")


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


@model.command()
@config_option
@click.argument("version", type=VERSION)
@click.argument("table", type=click.Path(path_type=Path))
@click.option("--out", type=click.Path(path_type=Path), required=True, help="Output CSV file.")
@click.option("--common", is_flag=True, help="Use the global model only, without personalization.")
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@study_option
def predict(
    file: Path, version: Version, table: Path, out: Path, study: StudyName | None, *, common: bool, force: bool
) -> None:
    """Write the rows of TABLE with the predictions of model VERSION.

    TABLE is a CSV or Parquet file. For classification, each row gets the predicted class and the class probabilities.
    For regression, it gets the predicted value and an 80 % prediction interval.
    """
    from appliance.trainer.tabular.predict import predict as predict_table  # noqa: PLC0415 - imports PyTorch (slow)

    _check_overwrite(out, force=force)
    config = load(file)
    api = NodeApi(config.state)
    entry = api.lineage_entry(version, study)
    task = api.study(entry.study).study.task
    if task.name != "tabular":
        raise OperatorError(f"the study {entry.study} does not use tabular data; export its model instead")
    data_config = config.data.get(task.data)
    personalized, model_description = (
        _load_personalized_model(config, entry) if "classes" in task.options and not common else (None, "")
    )
    content = api.model(entry)
    rows, summary = predict_table(task.options, content, table, out, data_config, personalized=personalized)
    click.echo(f"{out}: {rows} rows")
    for name, value in summary.items():
        click.echo(f"{value:8.15g} {escape_unprintable(name)}")
    if model_description:
        click.echo(f"predicted by {model_description}")


def _load_personalized_model(config: Config, entry: LineageEntry) -> tuple["PersonalizedModel | None", str]:
    """Return this site's personalized model for a global model, if any, and a description of the model in use."""
    from appliance.trainer.personalization.ensemble import load_personalized  # noqa: PLC0415 - imports PyTorch (slow)

    try:
        return load_personalized(_trainer_dir(config), entry.study, entry.digest), "the global and the local model"
    except OperatorError as error:
        return None, f"the global model only: {error}"


@model.command(short_help="Compare two model versions.")
@config_option
@click.argument("first", metavar="A", type=VERSION)
@click.argument("second", metavar="B", type=VERSION)
@study_option
def diff(file: Path, first: Version, second: Version, study: StudyName | None) -> None:
    """Compare model versions A and B: the distance per tensor, and the metrics of both."""
    api = NodeApi(load(file).state)
    entries = [api.lineage_entry(version, study) for version in (first, second)]
    result = compare_models(*(_network_tensors(api.model(entry)) for entry in entries))
    width = max(len(name) for name in (*result.tensors, "all"))
    click.echo(f"{'tensor':{width}}  {'L2 of B - A':>12}  {'relative':>9}  {'max abs':>9}")
    for name, distance in {**result.tensors, "all": result.overall}.items():
        click.echo(f"{name:{width}}  {_format_distance(distance)}")
    click.echo(f"cosine similarity of A and B: {result.cosine:.6f}")
    for entry in entries:
        if entry.metrics is None:
            click.echo(f"version {entry.version}: not evaluated yet")
        else:
            click.echo(f"version {entry.version}: {entry.metrics}")


def _network_tensors(content: bytes) -> Mapping[str, NDArray[Any]]:
    """Return the network's tensors without the aggregation strategy's state, which only some models include."""
    tensors = safetensors.numpy.load(content)
    return {name: tensor for name, tensor in tensors.items() if not name.startswith(STATE_PREFIX)}


def _format_distance(distance: Distance) -> str:
    return f"{distance.norm:12.6g}  {distance.relative:9.3g}  {distance.max_abs:9.3g}"


@model.command(short_help="Roll the active study back to a model version.")
@config_option
@click.argument("version", type=VERSION)
def rollback(file: Path, version: Version) -> None:
    """Roll the active study back to model VERSION, and wait until the rollback is committed."""
    api = NodeApi(load(file).state)
    latest = max((entry.version for entry in api.lineage()), default=-1)
    api.submit_request(RollBack(version))
    click.echo(f"rollback requested; waiting for a quorum to store version {version}")
    deadline = time.monotonic() + COMMIT_TIMEOUT_S
    while time.monotonic() < deadline:
        for entry in api.lineage():
            if entry.version > latest and entry.rolled_back_to == version:
                click.echo(f"version {entry.version} is a copy of version {version}; the next round starts from it")
                return
        time.sleep(POLL_INTERVAL_S)
    raise OperatorError(
        f"the rollback to version {version} was not committed: no quorum stores the model, or the leader changed; "
        "check p2pfl-node model list, and try again"
    )
