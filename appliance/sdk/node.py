"""Python client for the local node, for notebooks and scripts. Results are flat dicts, suitable for pandas.

node = Node()
node.start("mortgages.toml")
for model in node.watch("mortgages"):
    print(model["version"], model["accuracy"])
weights = node.weights("mortgages")
"""

import logging
import os
import time
import warnings
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.bundle_files import changed_source_warning, read_study_bundle
from appliance.config.config import DEFAULT_PATH, load
from appliance.config.key_notices import find_key_notices
from appliance.config.study_file import load_study, read_initial_model, study_from_mapping
from appliance.protocol.guarantee import Guarantee
from appliance.protocol.metric_noise import margin_columns
from appliance.protocol.metrics import BUILTIN_METRICS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.study import Study
from appliance.sdk import approval
from appliance.sdk.client import NodeApi
from appliance.sdk.model_versions import VersionAlias, describe_version, require_training
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.site.payloads import network_in

Row = dict[str, Any]
"""A flat record whose values are numbers, strings, timezone-aware datetimes or None."""


def model_row(entry: LineageEntry) -> Row:
    """Convert a lineage entry to a row."""
    fields = msgspec.structs.asdict(entry)
    del fields["metrics"], fields["sites"], fields["guarantee"], fields["margins"], fields["answer_margins"]
    return {
        "study": fields.pop("study"),
        "version": fields.pop("version"),
        **_metric_columns(entry.metrics),
        **margin_columns(entry.margins),
        **fields,
        **_guarantee_columns(entry.guarantee),
        "absent": "; ".join(f"{node}: {reason}" for node, reason in entry.absent.items()),
        "committed_at": datetime.fromtimestamp(entry.committed_at, UTC),
    }


def site_rows(entry: LineageEntry) -> list[Row]:
    """Convert the sites' results for a model to one row per site."""
    return [
        {
            "study": entry.study,
            "version": entry.version,
            "site": site,
            **_metric_columns(result.metrics),
            **margin_columns(result.margins),
            "samples": result.samples,
            "share": result.share,
            "norm": result.norm,
            "limited": result.limited,
        }
        for site, result in sorted(entry.sites.items())
    ]


def study_row(found: StudyDetails) -> Row:
    """Convert a study's state and the metrics of its best model to a row."""
    view, best = found.view, found.view.best
    return {
        "study": view.name,
        "state": view.state,
        "newest": None if view.model is None else view.model.version,
        "best": None if best is None else best.version,
        **_metric_columns(None if best is None else best.metrics),
        **margin_columns({} if best is None else best.margins),
        "epsilon": view.epsilon,
        "epsilon_note": view.epsilon_note,
        **_guarantee_columns(view.guarantee),
        "text": "; ".join(filter(None, (view.text, view.approvals))),
        "description": found.study.description,
        "started_by": found.by,
        "started_at": datetime.fromtimestamp(found.at, UTC),
        "digest": found.study.digest,
        "trained_rounds": view.trained_rounds,
        "max_rounds": view.max_rounds,
        "left_s": view.left_s,
        "behind": ", ".join(view.behind),
        "command": view.command,
        "is_analysis": view.is_analysis,
        "sums": view.sums,
        "has_result": view.has_result,
        "has_failed": view.has_failed,
    }


def _guarantee_columns(guarantee: Guarantee | None) -> Row:
    if guarantee is None:
        return dict.fromkeys(("guarantee", "model_epsilon", "model_delta"))
    return {"guarantee": guarantee.kind, "model_epsilon": guarantee.epsilon, "model_delta": guarantee.delta}


def _metric_columns(metrics: Metrics | None) -> Row:
    """Return the built-in metrics, then the task's custom metrics, prefixed with ``own.`` to avoid name clashes."""
    built_in = {
        name: None if metrics is None else MetricSpec(name, better).get_value(metrics)
        for name, better in BUILTIN_METRICS.items()
    }
    custom = {} if metrics is None else {f"own.{name}": value for name, value in metrics.own.items()}
    rates = {name: getattr(metrics, name, UNSET) for name in ("sensitivity", "specificity")}
    built_in |= {name: None if value is UNSET else value for name, value in rates.items()}
    return {**built_in, **custom, "held_out": None if metrics is None else metrics.samples}


def _describe_remedy(view: StudyView) -> str:
    if view.awaits_approval:
        return f"; to review it: p2pfl-node study show {view.name}; to end the wait: {view.command}"
    return f"; to end the wait: {view.command}" if view.command else ""


LOOK_S = 0.5
"""The interval at which ``Node.watch`` polls the node, in seconds."""

log = logging.getLogger(__name__)


class Node:
    """Client for the local node: the Python equivalent of ``p2pfl-node study``.

    Every method raises OperatorError if the operation fails, and NodeGoneError if the node does not respond.
    """

    def __init__(self, config: Path | str | None = None) -> None:
        """``config`` is the node's configuration file. It defaults to P2PFL_CONFIG, then to the installed node's."""
        self._file = Path(config or os.environ.get("P2PFL_CONFIG") or DEFAULT_PATH)
        self._api = NodeApi(load(self._file).state)

    def studies(self) -> list[Row]:
        """Return one row per study, with its state, its progress and the metrics of its best model."""
        return [study_row(details) for details in self._api.studies()]

    def members(self) -> list[Row]:
        """Return one row per member, with its address and, if it has its own trust anchor, its fingerprint."""
        view = self._api.members()
        return [
            {
                "node": name,
                "host": None if address.is_outbound_only else address.host,
                "port": None if address.is_outbound_only else address.mesh_port,
                "votes": name in view.voters,
                "fingerprint": view.fingerprints.get(name),
            }
            for name, address in sorted({**view.voters, **view.learners}.items())
        ]

    def member_requests(self) -> list[Row]:
        """Return one row per pending membership change: who asked, how many more must, and the command."""
        return [{**msgspec.structs.asdict(each), "by": ", ".join(each.by)} for each in self._api.members().requests]

    def member_changes(self) -> list[Row]:
        """Return one row per past membership change, oldest first, with the members that asked for it."""
        return [
            {**msgspec.structs.asdict(each), "by": ", ".join(each.by), "at": datetime.fromtimestamp(each.at, UTC)}
            for each in self._api.members().changes
        ]

    def models(self, study: str) -> list[Row]:
        """Return one row per model version of a study, oldest first. An analysis has none."""
        if any(each.view.is_analysis for each in self._api.studies(archived=True) if each.view.name == study):
            return []
        return [model_row(entry) for entry in self._api.lineage(study)]

    def site_results(self, study: str, version: int | VersionAlias | None = None) -> list[Row]:
        """Return one row per site and model version, if the study sets ``privacy.site_metrics = "shared"``.

        The cluster retains these results for the best model and for recent ones. ``version`` selects one of them:
        a number, ``"best"`` or ``"latest"``.
        """
        entries = self._api.lineage(study) if version is None else [self._api.lineage_entry(version, study)]
        return [row for entry in entries for row in site_rows(entry)]

    def result(self, study: str) -> dict[str, dict[str, list[Any]]]:
        """Return the tables of a finished analysis by name, each as columns that ``pandas.DataFrame`` accepts.

        A table that has failed has only the column ``error``, and is logged as a warning. If all tables have failed,
        OperatorError is raised.
        """
        result = self._api.result(study)
        errors = {name: escape_unprintable(table.error) for name, table in result.tables.items() if table.error}
        if errors and len(errors) == len(result.tables):
            reasons = "; ".join(f"{name}: {error}" for name, error in errors.items())
            raise OperatorError(f"the analysis {study} has failed: {reasons}")
        for name, error in errors.items():
            log.warning("the table %s of %s has failed: %s", name, study, error)
        return {name: {"error": [each.error]} if each.error else each.columns for name, each in result.tables.items()}

    def result_details(self, study: str) -> dict[str, Row]:
        """Return one row for each table of ``result``, by name: its sites, rows, error and further values."""
        return self._api.result(study).details

    def settings(self, study: str) -> dict[str, Any]:
        """Return a study's complete settings, including defaults. With a new name, they can be passed to ``start``.

        Like ``study show``, this counts as this site's review: see ``approve``.
        """
        details = self._api.study(study, archived=True)
        if warning := approval.record_review(self._api, study, details):
            log.warning("%s", warning)
        _log_key_notices(details.study)
        settings: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(details.study))
        return settings

    def start(self, study: Path | str | Mapping[str, Any]) -> str:
        """Start a study on the cluster, approve it at this site, and return its name.

        ``study`` is the path of a study file, or a mapping with the same content.
        A key without effect is logged as a warning.
        """
        if isinstance(study, Mapping):
            parsed, folder = study_from_mapping(study), Path()
        else:
            parsed, folder = load_study(Path(study)), Path(study).parent
        if warning := changed_source_warning(parsed, folder):
            log.warning("%s", warning)
        _log_key_notices(parsed)
        initial, bundle = read_initial_model(parsed, folder), read_study_bundle(parsed, folder)
        approval.approve_and_start(self._file, parsed, initial, bundle)
        return parsed.name

    def approve(self, study: str, digest: str = "") -> None:
        """Allow a study to use this site's data. Review its ``settings`` first.

        If ``digest`` (from ``studies``) is given, the study is approved only if it still has this digest.
        A prefix of fewer than 40 digits is unsafe, and causes a ``UserWarning``.
        Without ``digest``, the approval fails if the study has changed since this site last viewed it.
        """
        if warning := approval.short_prefix_warning(digest):
            warnings.warn(warning, stacklevel=2)
        approval.approve(self._file, study, digest)

    def refuse(self, study: str) -> None:
        """Deny a study any further use of this site's data. That includes deleted studies with its name."""
        refusal = approval.refuse(self._file, study)
        if refusal.warning:
            warnings.warn(refusal.warning, stacklevel=2)

    def pause(self, study: str) -> None:
        """Pause a study. The next study in the queue trains meanwhile."""
        self._api.submit_request(SetStudyState(study, "pause"))

    def resume(self, study: str) -> None:
        """Return a paused study to the queue."""
        self._api.submit_request(SetStudyState(study, "resume"))

    def stop(self, study: str) -> None:
        """Stop a study permanently. Its models are kept."""
        self._api.submit_request(SetStudyState(study, "stop"))

    def watch(self, study: str) -> Iterator[Row]:
        """Yield each row of ``models`` as soon as the model has been evaluated, until the study is finished.

        The first row is the first evaluated model. That is not version 0 if the study starts with a statistics round,
        which only collects statistics of the sites' data.
        A warning is logged when the study is waiting or the node is restarting.
        An analysis has no models: the iteration only waits for its end, after which ``result`` can be called.
        """
        last_version, last_reason = -1, ""
        for view, lineage in self._poll(study):
            is_finished = view.state == "finished"
            # A model with a successor has been evaluated already, or never will be.
            done = lineage if is_finished or (lineage and lineage[-1].metrics) else lineage[:-1]
            for entry in [] if view.is_analysis else done:
                if entry.version > last_version:
                    last_version = entry.version
                    if entry.version or entry.metrics:
                        yield model_row(entry)
            if is_finished:
                return
            wait_reason = view.text if view.state != "training" or view.lacks else ""
            if wait_reason not in ("", last_reason):
                log.warning("%s %s%s", study, wait_reason, _describe_remedy(view))
            last_reason = wait_reason

    def _poll(self, study: str) -> Iterator[tuple[StudyView, list[LineageEntry]]]:
        """Poll a study's state and lineage forever. After the first response, wait through node restarts."""
        has_responded = is_unavailable = False
        while True:
            try:
                snapshot = self._api.study(study).view, self._api.lineage(study)
            except NodeGoneError as error:
                if not has_responded:
                    raise
                if not is_unavailable:
                    log.warning("%s; retrying", error)
                is_unavailable = True
            else:
                has_responded, is_unavailable = True, False
                yield snapshot
            time.sleep(LOOK_S)

    def weights(self, study: str, version: int | VersionAlias | None = None) -> dict[str, Any]:
        """Return a model's tensors by name: PyTorch tensors if torch is imported, otherwise NumPy arrays.

        ``version`` is a number, ``"best"`` or ``"latest"``. It defaults to the best evaluated model, or to the latest
        model if none has been evaluated. The version number is logged at level INFO.
        """
        view = self._api.study(study, archived=True).view
        require_training(view)
        if version is None:
            version = "latest" if view.best is None else "best"
        entry = self._api.lineage_entry(version, study)
        log.info("loading %s", describe_version(version, entry))
        return network_in(self._api.model(entry))


def _log_key_notices(study: Study) -> None:
    for notice in find_key_notices(study):
        level = logging.WARNING if notice.rule.is_warning else logging.INFO
        log.log(level, "%s: %s", study.name, notice.text)
