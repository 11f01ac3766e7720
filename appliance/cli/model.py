"""``p2pfl-node model``: lists, exports, applies, compares and rolls back committed global models."""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import msgspec
import safetensors.numpy
from numpy.typing import NDArray

from appliance.aggregation.model_diff import Distance, compare_models
from appliance.aggregation.serialization import STATE_PREFIX
from appliance.cli.class_results import print_class_results
from appliance.cli.model_export import export
from appliance.cli.model_options import VERSION, study_option
from appliance.cli.model_predict import predict
from appliance.cli.options import config_option
from appliance.cli.site_results import print_site_results
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName, Version
from appliance.common.metrics import ACCURACY, MetricSpec
from appliance.common.model_metadata import MAX_REPORTED_CLASSES
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import load
from appliance.config.initial_schema import model_schema, study_schema
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry
from appliance.protocol.operator_requests import RollBack

COMMIT_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.2


@click.group(short_help="List, export, apply, compare and roll back models.")
def model() -> None:
    """List, export, apply, compare and roll back committed global models."""


@model.command(name="list")
@config_option
@click.option("--json", "as_json", is_flag=True, help="Print the JSON of /v1/lineage.")
@click.option("--sites", "by_site", is_flag=True, help="List each site's results for the best and recent versions.")
@click.option("--classes", "by_class", is_flag=True, help="List the best model's results for each class.")
@study_option
def list_(file: Path, study: StudyName | None, *, as_json: bool, by_site: bool, by_class: bool) -> None:
    """List a study's model versions with their metrics, oldest first.

    "round" is the training round that produced the version. "local" is the watched metric of this site's predictions on
    its own validation set. "sites" counts the updates. "disk" shows whether the model file is stored on this node.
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
    if by_class:
        _print_classes(api, lineage, None if view is None or view.best is None else view.best.version)
        if not by_site:
            return
    if not by_site:
        click.echo("version round  accuracy    loss   local  sites  time (UTC)        digest    disk")
        for entry in lineage:
            click.echo(_format_entry(entry, metric))
    elif results := {entry.version: entry.sites for entry in lineage if entry.sites}:
        print_site_results(results, metric)
    else:
        click.echo('No site has shared results. That needs privacy.site_metrics = "shared".')
    if view is not None and view.best is not None:
        click.echo(f"Version {view.best.version} is the best by {metric.name.replace('_', ' ')}.")


def _print_classes(api: NodeApi, lineage: list[LineageEntry], best: Version | None) -> None:
    """Print the results by class of the best model, or else of the latest evaluated one."""
    evaluated = [entry for entry in lineage if entry.metrics is not None]
    if not evaluated:
        raise OperatorError("no model of this study has been evaluated yet")
    entry = next((each for each in evaluated if each.version == best), evaluated[-1])
    if entry.metrics is None or not entry.metrics.by_class:
        raise OperatorError(
            f"version {entry.version} has no results by class. They need a task with 2 to {MAX_REPORTED_CLASSES} "
            "classes, a study without privacy.epsilon, and an evaluation under protocol 2 (member finalize)"
        )
    study = api.study(entry.study).study
    schema = study_schema(study) or (model_schema(api.model(entry), study) if entry.here else None)
    best_note = " (the best)" if entry.version == best else ""
    click.echo(f"{entry.study}, version {entry.version}{best_note}: {entry.metrics.samples} validation rows")
    print_class_results(entry.metrics.by_class, entry.metrics.samples, schema.classes if schema else ())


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
        f"{entry.version:7} {entry.study_round or '-':>5}  {global_metrics}  {local_metric:>6}  "
        f"{entry.updates:2}/{entry.members:<2}  "
        f"{timestamp}  {entry.digest.removeprefix('sha256:')[:8]}  {'yes' if entry.here else '-':4}{note}"
    )


model.add_command(export)
model.add_command(predict)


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
