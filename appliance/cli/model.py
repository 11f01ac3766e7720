"""``p2pfl-node model``: the committed global models: list, export, compare, and go back to one."""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec
import safetensors.numpy
from numpy.typing import NDArray

from appliance.aggregation.distance import Distance, difference
from appliance.aggregation.serialization import RESERVED
from appliance.cli.options import config_option
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.metrics import ACCURACY, MetricSpec
from appliance.common.text_sanitizing import shown
from appliance.config.config import Config, load
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry
from appliance.protocol.requests import RollBack
from appliance.site.client import INSTALLED
from appliance.storage.files import write_atomically

if TYPE_CHECKING:  # loads PyTorch, a second
    from appliance.trainer.personalization.ensemble import PersonalizedModel

COMMITTED_WITHIN_S = 60.0
POLL_S = 0.2
VERSION = click.IntRange(min=0, max=2**62 - 1)
study_option = click.option("--study", help="Whose models; without it, of the study that trained last.")
NOTES = "p2pfl-node.json"
"""The notes in an exported .pt2 archive. The same notes lie beside every exported FILE, as FILE.json."""


_SERVICE = Path("/var/lib/p2pfl-trainer")
_OWN = "a part of this program has learned from the rows of one site alone: it should not leave that site"


@click.group(short_help="The models: list, export, apply, go back to one.")
def model() -> None:
    """The committed global models: list, export, compare, and go back to one."""


@model.command(name="list")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/lineage.")
@study_option
def list_(file: Path, study: StudyName | None, *, as_json: bool) -> None:
    """List the lineage, oldest first, how good each model is, and whose bytes are on this node.

    "here" is how good this site's answers with a version are, on the rows that it holds out.
    """
    api = NodeApi(load(file).state)
    if as_json:
        click.echo(msgspec.json.encode(api.lineage(study)))
        return
    lineage = api.lineage(study)
    if not lineage:
        return
    view = next((each.view for each in api.studies() if each.study.name == lineage[-1].study), None)
    measure = ACCURACY if view is None else MetricSpec(view.watch, view.better)
    click.echo("version  accuracy    loss    here  updates  when (UTC)        digest        kept")
    for entry in lineage:
        click.echo(_line(entry, measure))
    if view is not None and view.best is not None:
        click.echo(f"Version {view.best.version} is the best one, by {measure.name.replace('_', ' ')}.")


def _line(entry: LineageEntry, measure: MetricSpec) -> str:
    when = datetime.fromtimestamp(entry.committed_at, UTC).strftime("%Y-%m-%d %H:%M")
    note = (
        ""
        if entry.rolled_back_to is None
        else f"\n         back to version {entry.rolled_back_to}: {shown(entry.because)}"
    )
    judged = f"{'-':>8}  {'-':>6}"
    if entry.metrics is not None:
        accuracy = f"{entry.metrics.accuracy:.4f}" if entry.metrics.has_accuracy else "-"
        judged = f"{accuracy:>8}  {entry.metrics.loss:6.4f}"
        more = {measure.name: measure.value_of(entry.metrics)} if measure.name not in ("accuracy", "loss") else {}
        figures = (more | entry.metrics.own).items()
        own = ", ".join(f"{name.replace('_', ' ')} {value:g}" for name, value in figures if value is not None)
        note = (own and f"\n         {own}") + note
    value = None if entry.answer is None else measure.value_of(entry.answer)
    here = "-" if value is None else f"{value:.4f}"
    return (
        f"{entry.version:7}  {judged}  {here:>6}  {entry.updates:3}/{entry.members:<3}  "
        f"{when}  {entry.digest.removeprefix('sha256:')[:12]}  {'yes' if entry.here else '-':4}{note}"
    )


@model.command()
@config_option
@click.argument("version", type=VERSION)
@click.option("--out", type=click.Path(path_type=Path), required=True, help="The file; its notes lie in FILE.json.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["safetensors", "torch"]),
    default="safetensors",
    show_default=True,
    help="The bytes as committed, or a torch.export program (.pt2) for serving.",
)
@click.option("--own", is_flag=True, help="A program that answers as this site does, with its own part.")
@click.option("--force", is_flag=True, help="Overwrite what is there.")
@study_option
def export(
    file: Path, version: Version, out: Path, form: str, study: StudyName | None, *, own: bool, force: bool
) -> None:
    """Write the model of VERSION to a file, checked, with its entry of the lineage beside it."""
    if own and form != "torch":
        raise OperatorError("--own makes one program of two models: add --format torch")
    config, notes_file = load(file), out.with_name(out.name + ".json")
    _keep_safe(out, notes_file, force=force)
    api = NodeApi(config.state)
    entry = api.entry(version, study)
    content = api.model(entry)
    notes = _notes(entry, config.cluster.name, form)
    if form == "torch":
        from appliance.trainer import task_loader  # noqa: PLC0415 - loads PyTorch, too
        from appliance.trainer.export import TORCH_VERSION, program_of  # noqa: PLC0415 - loads PyTorch, too
        from appliance.trainer.personalization.ensemble import kept_for  # noqa: PLC0415 - loads PyTorch, too

        learned = api.study(entry.study).study
        settings = learned.task
        # PyTorch does not promise that one version loads the programs of another.
        more = {"task": settings, "torch": TORCH_VERSION, **({"warning": _OWN} if own else {})}
        notes = _notes(entry, config.cluster.name, form, **more)
        kept = kept_for(_trainers_folder(config), entry.study, entry.digest) if own else None
        if settings.data not in config.data:
            raise OperatorError(f"this site has no data called {settings.data}, by which the program is tried")
        task = task_loader.load(settings, config.data[settings.data], config.state / "data", config.studies.code)
        content = program_of(task, content, {NOTES: notes.decode()}, learned.training.seed, kept)
    for path, written in ((out, content), (notes_file, notes + b"\n")):
        write_atomically(path, written, 0o644, may_replace=force)
        if path.read_bytes() != written:
            raise OperatorError(f"{path} does not hold what was written to it; check the disk")
    click.echo(f"{out}: version {version}, {form}, {len(content)} bytes; {notes_file}: its entry of the lineage")


def _trainers_folder(config: Config) -> Path:
    """Return the folder of this site's trainer. The installed trainer has a folder of its own."""
    own = config.state / "trainer"
    return _SERVICE if config.state == INSTALLED and not own.exists() else own


def _keep_safe(*paths: Path, force: bool) -> None:
    for path in paths:
        if path.exists() and not force:
            raise OperatorError(f"{path} is there already; give --force to overwrite it")


def _notes(entry: LineageEntry, cluster: str, form: str, **more: object) -> bytes:
    """``more``: further keys, such as the task, which names the columns that an exported program needs."""
    lineage = {name: getattr(entry, name) for name in entry.__struct_fields__ if name not in ("here", "answer")}
    notes = {
        "cluster": cluster,
        "version": entry.version,
        "digest": entry.digest,
        "format": form,
        "lineage": lineage,
        **more,
    }
    return msgspec.json.format(msgspec.json.encode(notes), indent=2)


@model.command()
@config_option
@click.argument("version", type=VERSION)
@click.argument("table", type=click.Path(path_type=Path))
@click.option("--out", type=click.Path(path_type=Path), required=True, help="The CSV file to write.")
@click.option("--common", is_flag=True, help="Without what this site has learned alone.")
@click.option("--force", is_flag=True, help="Overwrite what is there.")
@study_option
def predict(
    file: Path, version: Version, table: Path, out: Path, study: StudyName | None, *, common: bool, force: bool
) -> None:
    """Write the rows of TABLE with what the model of VERSION says of them.

    TABLE is a CSV or Parquet file. Each row gets its likeliest class, and how likely each class is; or
    the amount to expect, and the two ends between which 80 % of all rows should lie.
    """
    from appliance.trainer.tabular import predict as predicting  # noqa: PLC0415 - loads PyTorch, a second

    _keep_safe(out, force=force)
    config = load(file)
    api = NodeApi(config.state)
    entry = api.entry(version, study)
    task = api.study(entry.study).study.task
    if task.name != "tabular":
        raise OperatorError(f"the study {entry.study} does not learn from a table; export its model instead")
    here = config.data.get(task.data)
    own, by = _own_part(config, entry) if "classes" in task.options and not common else (None, "")
    content = api.model(entry)
    rows, figures = predicting.predict(task.options, content, table, out, here, own=own)
    click.echo(f"{out}: {rows} rows")
    for name, figure in figures.items():
        click.echo(f"{figure:8.15g} {shown(name)}")
    if by:
        click.echo(f"answered by {by}")


def _own_part(config: Config, entry: LineageEntry) -> tuple["PersonalizedModel | None", str]:
    """Return this site's own model for a common one, if any, and a text that says where the answers come from."""
    from appliance.trainer.personalization.ensemble import kept_for  # noqa: PLC0415 - loads PyTorch, a second

    try:
        return kept_for(_trainers_folder(config), entry.study, entry.digest), "the common model and this site's own one"
    except OperatorError as error:
        return None, f"the common model alone: {error}"


@model.command()
@config_option
@click.argument("first", metavar="A", type=VERSION)
@click.argument("second", metavar="B", type=VERSION)
@study_option
def diff(file: Path, first: Version, second: Version, study: StudyName | None) -> None:
    """Compare the models of versions A and B: how far each tensor moved, and how good both are."""
    api = NodeApi(load(file).state)
    entries = [api.entry(version, study) for version in (first, second)]
    found = difference(*(_network(api.model(entry)) for entry in entries))
    width = max(len(name) for name in (*found.tensors, "all"))
    click.echo(f"{'tensor':{width}}  {'L2 of B - A':>12}  {'relative':>9}  {'largest':>9}")
    for name, distance in {**found.tensors, "all": found.whole}.items():
        click.echo(f"{name:{width}}  {_numbers(distance)}")
    click.echo(f"cosine of A and B: {found.cosine:.6f}")
    for entry in entries:
        if entry.metrics is None:
            click.echo(f"version {entry.version}: not judged yet")
        else:
            click.echo(f"version {entry.version}: {entry.metrics}")


def _network(content: bytes) -> Mapping[str, NDArray[Any]]:
    """Return the network's tensors, without a strategy's state, which some models lack."""
    tensors = safetensors.numpy.load(content)
    return {name: tensor for name, tensor in tensors.items() if not name.startswith(RESERVED)}


def _numbers(distance: Distance) -> str:
    return f"{distance.norm:12.6g}  {distance.relative:9.3g}  {distance.largest:9.3g}"


@model.command()
@config_option
@click.argument("version", type=VERSION)
def rollback(file: Path, version: Version) -> None:
    """Have the study that trains now go back to its model of VERSION, and wait until that is committed."""
    api = NodeApi(load(file).state)
    newest = max((entry.version for entry in api.lineage()), default=-1)
    api.ask(RollBack(version))
    click.echo(f"a majority is asked to hold the model of version {version}")
    end = time.monotonic() + COMMITTED_WITHIN_S
    while time.monotonic() < end:
        for entry in api.lineage():
            if entry.version > newest and entry.rolled_back_to == version:
                click.echo(f"version {entry.version} has the bytes of version {version}; the next round is on it")
                return
        time.sleep(POLL_S)
    raise OperatorError(
        f"the rollback to version {version} is not committed: no majority holds the model, or the leader has changed; "
        "see p2pfl-node model list, and ask the leader again"
    )
