"""The job's part of ``p2pfl-node simulate --out``: the models, the report's content, and the working directories."""

import logging
import os
import re
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from appliance.aggregation.model_description import read_description
from appliance.aggregation.serialization import read_metadata, read_network_layout
from appliance.common.ids import compute_digest
from appliance.federation.studies.state import Ancestry, Origin, StudyState
from appliance.node.status.model_views import evaluation_view, lineage_view
from appliance.node.status.site_participation import site_participation
from appliance.node.status.site_results import site_results, site_results_version
from appliance.node.status.study_details import study_details
from appliance.node.summary.builder import build_summary
from appliance.protocol.bundle import Bundle
from appliance.protocol.guarantee import Guarantee
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.studies import SiteView, StudyDetails, StudyView
from appliance.sdk.views.summary import ResultSummary
from appliance.simulation.simulation import Simulation
from appliance.study_setup.exported_model import converted_metadata
from appliance.study_setup.tensor_file import compose_file, load_bytes, read_tensors
from appliance.system.files import state_errors
from appliance.trainer.loading.workspace import SAVED_OUTPUT_FILE
from appliance.trainer_jobs.model.infinite_ranges import restore_infinities

_MAX_NAME_LENGTH = 60
_SIMULATED = Origin(Guarantee(kind="none", reason="no ledger counts a simulation"))

log = logging.getLogger(__name__)


class KeptResults(Struct, frozen=True, kw_only=True):
    """What a node would answer about the study, and its models as state dicts.

    Attributes:
        best_model: empty if the best model is the last one.
    """

    details: StudyDetails
    summary: ResultSummary
    lineage: list[LineageEntry]
    last_model: bytes
    best_model: bytes


def collect_results(simulation: Simulation) -> KeptResults:
    """Return the results of the simulation's last run."""
    state = simulation.state
    view = _study_view(state, simulation.names)
    best_model = b""
    if simulation.best_model != simulation.last_model:
        best_model = _state_dict(simulation.best_model)

    return KeptResults(
        details=study_details(view, state, residuals={}, ancestry=Ancestry()),
        summary=build_summary(view, state, history=None),
        lineage=lineage_view(state, _SIMULATED, stored=(), limit=0, evaluation=None),
        last_model=_state_dict(simulation.last_model),
        best_model=best_model,
    )


def _study_view(state: StudyState, sites: Sequence[str]) -> StudyView:
    results_version = site_results_version(state)
    return StudyView(
        name=state.study.name,
        state="paused" if state.state == "paused" else "finished",
        text="simulated",
        phrase="simulated",
        cause=state.state_reason,
        round=None,
        model=None,
        metrics=None,
        best=evaluation_view(state, state.lineage.best),
        sites=dict.fromkeys(sites, SiteView(state="finished")),
        watch=state.lineage.tracker.metric.name,
        better=state.lineage.tracker.metric.better,
        site_results=site_results(state, results_version),
        site_results_version=results_version,
        trained_rounds=state.trained_rounds,
        max_rounds=state.study.rounds.last,
        participation=site_participation(state, sites),
    )


def _state_dict(model: bytes) -> bytes:
    """Return a file for ``load_state_dict``: without a strategy's state, and with all names of tied tensors."""
    stored = read_tensors(model)
    tensors = {tensor.name: stored[tensor.name] for tensor in read_network_layout(model)}
    description = read_description(model)
    tied = description.tied if description else {}
    restored = restore_infinities(tensors, read_metadata(model))
    if not tied and not restored and len(tensors) == len(stored):
        return model

    tensors |= restored
    aliases = {alias: tensors[name] for alias, name in tied.items()}
    metadata = converted_metadata(read_metadata(model), compute_digest(model), aliases)
    return load_bytes(compose_file(tensors | aliases, metadata))


def directory_names(sites: Sequence[str]) -> list[str]:
    """Return a distinct directory name for each site, whose own name may be a path."""
    names = [re.sub(r"[^\w-]+", "-", site).strip("-")[-_MAX_NAME_LENGTH:] for site in sites]
    if all(names) and len(set(names)) == len(names):
        return names
    return [f"site{number}" for number in range(len(sites))]


def archive_workspaces(workspaces: Mapping[str, Path], bundle: Bundle | None, target: Path) -> None:
    """Write a ZIP file with a directory for each workspace, by name. Raises OperatorError."""
    code = {} if bundle is None else bundle.files
    with state_errors("write", target), zipfile.ZipFile(target, "w", strict_timestamps=False) as archive:
        for site, workspace in workspaces.items():
            archive.mkdir(site)
            for path in _find_output(workspace.resolve(), code):
                name = path.relative_to(workspace.resolve())
                try:
                    archive.write(path, Path(site, name))
                except (PermissionError, UnicodeEncodeError):
                    log.warning(
                        "%s: %r is not kept, because it is unreadable or its name is not UTF-8", site, str(name)
                    )


def _find_output(workspace: Path, code: Mapping[str, str]) -> Iterator[Path]:
    """Yield the files that the script has written.

    A link counts only if it leads to one of them, because other links lead to the site's data. Copies of the code are
    left out, because the next bundle would include them.
    """
    for directory, _, names in os.walk(workspace):
        for path in (Path(directory, name) for name in names):
            if path.name == SAVED_OUTPUT_FILE or not path.is_file() or not path.resolve().is_relative_to(workspace):
                continue
            text = code.get(str(path.relative_to(workspace)))
            if text is None or path.read_bytes() != text.encode():
                yield path
