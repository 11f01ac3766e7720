"""``p2pfl-node study metrics``: exports studies' metrics by round as CSV, to TensorBoard or to MLflow."""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Protocol

import click

from appliance.cli.model.lineage_table import describe_gaps
from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import config_option
from appliance.common.errors import NodeGoneError, OperatorError, TrackerError
from appliance.config.config import load
from appliance.sdk.client import NodeApi
from appliance.sdk.model_versions import require_training
from appliance.sdk.node import Node
from appliance.sdk.tracking.csv_table import render_csv
from appliance.sdk.tracking.results import Result, study_results
from appliance.sdk.views.studies import StudyDetails
from appliance.system.installation import install_advice

_MLFLOW_DEFAULTS = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "3",  # by default, it retries an unreachable server silently for minutes
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
}


class _Tracker(Protocol):
    location: str

    def update(self, details: StudyDetails, results: Iterable[Result], /) -> None: ...


@click.command(
    cls=Command,
    short_help="Export metrics to CSV, TensorBoard or MLflow.",
    examples={
        "Send each round to TensorBoard while the study trains": (
            "p2pfl-node study metrics risk --tensorboard runs --follow"
        )
    },
)
@config_option
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option(
    "--tensorboard",
    "log_dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Write TensorBoard's event files to this directory.",
)
@click.option("--mlflow", "uri", metavar="URI", help="Log to this MLflow tracking server or store.")
@click.option("--sites", "by_site", is_flag=True, help="Include each site's results, if the study shares them.")
@click.option("--follow", is_flag=True, help="Keep exporting one study until it is finished.")
def metrics(
    file: Path, names: tuple[str, ...], log_dir: Path | None, uri: str | None, *, by_site: bool, follow: bool
) -> None:
    """Export the metrics of each round of the named studies, or of all. Without a destination, print them as CSV.

    Repeating an export to TensorBoard or MLflow adds only what is new.
    """
    is_csv = log_dir is None and uri is None
    can_follow = len(names) == 1 and not is_csv
    if follow and not can_follow:
        raise click.UsageError("--follow needs one study, and --tensorboard or --mlflow")
    if uri == "":
        raise click.UsageError("--mlflow is empty; give a URI, such as http://localhost:5000")

    config = load(file)
    api = NodeApi(config.state)
    studies = _select_studies(api, names)
    for details in studies:
        if by_site and not details.study.privacy.shares_site_metrics:
            click.echo(f'{details.study.name}: results by site need privacy.site_metrics = "shared"', err=True)
        if note := describe_gaps(api.lineage(details.study.name)):
            click.echo(note, err=True)

    if is_csv:
        _print_csv(api, studies, by_site=by_site)
        return

    for details in studies:
        trackers = _open_trackers(details, config.cluster.name, log_dir, uri)
        newest = _export(api, details, trackers, by_site=by_site)
        for tracker in trackers:
            click.echo(f"{details.study.name}: exported to {tracker.location}")
        if follow:
            _follow(Node(file), api, details, trackers, newest, by_site=by_site)


def _print_csv(api: NodeApi, studies: list[StudyDetails], *, by_site: bool) -> None:
    results: list[Result] = []
    best_versions = {}
    for details in studies:
        name = details.study.name
        results.extend(study_results(api.lineage(name), by_site=by_site))
        if details.view.best:
            best_versions[name] = details.view.best.version

    click.echo(render_csv(results, best_versions), nl=False)


def _follow(
    node: Node, api: NodeApi, details: StudyDetails, trackers: list[_Tracker], newest: int, *, by_site: bool
) -> None:
    """Export each version from ``newest`` on. Only a failure of the last export is an error."""
    for model in node.watch(details.study.name):
        if model["version"] < newest:
            continue
        with contextlib.suppress(NodeGoneError):  # ``watch`` waits for the node; the next export catches up
            try:
                newest = _export(api, details, trackers, by_site=by_site)
            except TrackerError as error:
                click.echo(f"Warning: {error}; retrying at the next round", err=True)
                versions = [entry.version for entry in api.lineage(details.study.name)]
                newest = max(versions, default=0) + 1

    _export(api, details, trackers, by_site=by_site)


def _select_studies(api: NodeApi, names: Iterable[str]) -> list[StudyDetails]:
    """Return the named studies, or else all studies that are not analyses. Raises OperatorError."""
    studies = [api.study(name) for name in dict.fromkeys(names)]
    if not studies:
        all_studies = api.studies()
        if not all_studies:
            raise OperatorError("no studies yet", remedy="start one with p2pfl-node study start FILE")
        studies = [details for details in all_studies if not details.view.is_analysis]
        if not studies:
            require_training(all_studies[-1].view)  # raises, and names the latest analysis

    for details in studies:
        require_training(details.view)
    return studies


def _open_trackers(details: StudyDetails, cluster: str, log_dir: Path | None, uri: str | None) -> list[_Tracker]:
    trackers: list[_Tracker] = []
    if log_dir is not None:
        with _requiring_extra("tensorboard", library="tensorboard"):
            from appliance.sdk.tracking.tensorboard_runs import TensorBoardRuns  # noqa: PLC0415 - an optional extra
        trackers.append(TensorBoardRuns(log_dir, details))

    if uri is not None:
        for variable, default in _MLFLOW_DEFAULTS.items():
            os.environ.setdefault(variable, default)
        with _requiring_extra("mlflow", library="mlflow-skinny"):
            from appliance.sdk.tracking.mlflow_run import MlflowRun  # noqa: PLC0415 - an optional extra
        trackers.append(MlflowRun(uri, cluster, details))
    return trackers


@contextlib.contextmanager
def _requiring_extra(extra: str, library: str) -> Iterator[None]:
    """Turn a missing module into an OperatorError that says how to install this extra's library."""
    try:
        yield
    except ModuleNotFoundError as error:
        raise OperatorError(f"--{extra} needs the module {error.name}; {install_advice(library)}") from None


def _export(api: NodeApi, started: StudyDetails, trackers: list[_Tracker], *, by_site: bool) -> int:
    """Update the trackers, and return the study's latest version, or 0 if the study has no model."""
    name = started.study.name
    details = api.study(name)
    lineage = api.lineage(name)
    if details.at != started.at:
        raise OperatorError(f"the study {name} was deleted, and another has its name")

    for tracker in trackers:
        tracker.update(details, study_results(lineage, by_site=by_site))
    return lineage[-1].version if lineage else 0
