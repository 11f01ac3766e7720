"""Python client for the local node, for notebooks and scripts. Results are flat dicts, suitable for pandas."""

import logging
import os
import sys
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET

from appliance.aggregation.withheld_buffers import require_buffers
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.frames import FIELDS_SEPARATOR, FRAME_SEPARATOR, decode_frame, encode_frame
from appliance.common.text_sanitizing import escape_lines, escape_unprintable
from appliance.common.zero_copy import Buffer
from appliance.config.config import DEFAULT_PATH, load
from appliance.protocol.bundle import Bundle
from appliance.protocol.guarantee import Guarantee
from appliance.protocol.metric_noise import margin_columns
from appliance.protocol.metrics import BUILTIN_METRICS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.study import Study
from appliance.sdk import approval, proposals
from appliance.sdk.amendments import find_decision_subject
from appliance.sdk.client import NodeApi
from appliance.sdk.commands import run_command, run_predict_command, run_script_command
from appliance.sdk.compare.builder import build_comparison, select_studies
from appliance.sdk.compare.rows import comparison_rows
from appliance.sdk.compared_results import fetch_compared_result
from appliance.sdk.comparisons import compare_studies
from appliance.sdk.model_versions import VersionAlias, describe_version, require_training, resolve_alias
from appliance.sdk.readiness import await_readiness
from appliance.sdk.summary_tables import summary_tables
from appliance.sdk.views.datasets import description_rows
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.sdk.views.summary import Performance
from appliance.site.payloads import decode_weights
from appliance.study_setup.bundle_files import changed_source_warning, read_study_bundle
from appliance.study_setup.key_notices import find_key_notices
from appliance.study_setup.study_file import load_study, read_initial_model, study_from_mapping
from appliance.task_types.registry import task_type

Row = dict[str, Any]
"""A flat record whose values are numbers, strings, timezone-aware datetimes or None."""


def model_row(entry: LineageEntry) -> Row:
    """Convert a lineage entry to a row."""
    fields = msgspec.structs.asdict(entry)
    for nested in ("metrics", "sites", "guarantee", "margins", "answer_margins"):
        del fields[nested]

    # A key that occurs twice keeps its first position, and gets its last value.
    return {
        "study": entry.study,
        "version": entry.version,
        **_metric_columns(entry.metrics),
        **margin_columns(entry.margins),
        **fields,
        **_guarantee_columns(entry.guarantee),
        "answer": None if entry.answer is None else msgspec.json.decode(msgspec.json.encode(entry.answer)),
        "absent": "; ".join(f"{node}: {reason}" for node, reason in entry.absent.items()),
        "committed_at": datetime.fromtimestamp(entry.committed_at, UTC),
    }


def site_rows(entry: LineageEntry) -> list[Row]:
    """Convert the sites' results for a model to one row per site."""
    rows = []
    for site, result in sorted(entry.sites.items()):
        row = {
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
        rows.append(row)
    return rows


def study_row(details: StudyDetails, validation_note: str = "") -> Row:
    """Convert a study's state and the metrics of its best model to a row."""
    view = details.view
    best = view.best
    metrics = None if best is None else best.metrics
    margins = {} if best is None else best.margins
    text = "; ".join(part for part in (view.text, view.approvals) if part)

    return {
        "study": view.name,
        "state": view.state,
        "newest": None if view.model is None else view.model.version,
        "best": None if best is None else best.version,
        **_metric_columns(metrics),
        **margin_columns(margins),
        "epsilon": view.epsilon,
        "epsilon_note": view.epsilon_note,
        **_guarantee_columns(view.guarantee),
        "text": text,
        "description": details.study.description,
        "started_by": details.by,
        "started_at": datetime.fromtimestamp(details.at, UTC),
        "digest": details.study.digest,
        "trained_rounds": view.trained_rounds,
        "max_rounds": view.max_rounds,
        "left_s": view.left_s,
        "behind": ", ".join(view.behind),
        "command": view.command,
        "is_analysis": view.is_analysis,
        "sums": view.sums,
        "has_result": view.has_result,
        "has_failed": view.has_failed,
        "data_note": " ".join(view.data.notes),
        "validation_note": validation_note,
        "threshold": details.study.task.threshold,
        "source_study": details.source_study,
        "source_version": details.source_version,
        "revision": view.revision,
        "amendment_digest": None if view.amendment is None else view.amendment.digest,
    }


def _compared_columns(row: Row, group: Performance | None) -> Row:
    """Return the metrics by which ``study list`` compares a study. Without a group, they are those of all sites."""
    names = [name for name in row if name in BUILTIN_METRICS or name.startswith("own.")]
    values = row
    if group is not None:
        values = {name: estimate.value for name, estimate in group.estimates.items()}

    columns = {f"compared.{name}": values.get(name) for name in names}
    return {"compared_sites": "all" if group is None else group.name, **columns}


def _guarantee_columns(guarantee: Guarantee | None) -> Row:
    if guarantee is None:
        return {"guarantee": None, "model_epsilon": None, "model_delta": None}
    return {"guarantee": guarantee.kind, "model_epsilon": guarantee.epsilon, "model_delta": guarantee.delta}


def _metric_columns(metrics: Metrics | None) -> Row:
    """Return the built-in metrics, then the task's custom metrics, prefixed with ``own.`` to avoid name clashes."""
    if metrics is None:
        return dict.fromkeys((*BUILTIN_METRICS, "sensitivity", "specificity", "held_out"), None)

    row: Row = {}
    for name, better in BUILTIN_METRICS.items():
        row[name] = MetricSpec(name=name, better=better).get_value(metrics)
    row["sensitivity"] = None if metrics.sensitivity is UNSET else metrics.sensitivity
    row["specificity"] = None if metrics.specificity is UNSET else metrics.specificity

    for name, value in metrics.own.items():
        row[f"own.{name}"] = value
    row["held_out"] = metrics.samples
    return row


def _settled_entries(view: StudyView, lineage: list[LineageEntry]) -> list[LineageEntry]:
    """Return the models that have been evaluated, or never will be. An analysis has no models."""
    if view.is_analysis or not lineage:
        return []
    if view.state == "finished" or lineage[-1].metrics:
        return lineage
    # Only the latest model can still be evaluated.
    return lineage[:-1]


def _describe_remedy(view: StudyView) -> str:
    if view.awaits_approval:
        return f"; to review it: p2pfl-node study show {view.name}; to end the wait: {view.command}"
    return f"; to end the wait: {view.command}" if view.command else ""


POLL_INTERVAL_S = 0.5
"""The interval at which ``Node.watch`` polls the node, in seconds."""
VARIANT_APPROVAL_S = 10.0
"""The time that the other nodes get to approve a variant, before ``Node.watch`` reports the wait."""

log = logging.getLogger(__name__)


class Node:
    """A client of the local node, which manages studies from a notebook or a script.

    This example starts a study, follows its progress, and loads the best model:

    ```python
    from p2pfl_node import Node

    node = Node()
    study = {
        "name": "few-digits",
        "task": {"name": "ann", "data": "digits"},
        "rounds": {"last": 3, "interval_s": 1.0},
        "privacy": {"exchange": "sum", "site_metrics": "shared"},
    }
    node.start(study)
    for model in node.watch("few-digits"):
        print(model["version"], model["accuracy"])
    weights = node.weights("few-digits", "best")
    ```

    Methods that list something return *rows*, which are flat dictionaries that ``pandas.DataFrame`` accepts. Times are
    ``datetime`` objects. Every method raises ``OperatorError`` if it fails.

    ``amend``, ``code``, ``draft``, ``simulate``, ``report``, ``export`` and ``predict`` run the ``p2pfl-node`` command,
    so it must be installed on this machine. The others raise ``NodeGoneError`` if the node does not respond.

    Args:
        config: The node's configuration file. The default is ``P2PFL_CONFIG``, or else the installed node's file.
    """

    def __init__(self, config: Path | str | None = None) -> None:
        self._file = Path(config or os.environ.get("P2PFL_CONFIG") or DEFAULT_PATH)
        self._api = NodeApi(load(self._file).state)

    def studies(self) -> list[Row]:
        """Return one row per study, with its state, its progress, its ``best`` version and that model's pooled metrics.

        To choose a study, use ``compare``, or columns such as ``compared.loss``. With ``site_metrics``, they omit
        the external sites, which must not influence your choice, or cover just those sites if the study only evaluates.
        ``compared_sites`` names the group. Unless it is ``all``, the AUROC is a mean over its sites.
        """
        studies = self._api.studies(proposed=True)
        notes = compare_studies(studies)

        rows = []
        for details in studies:
            row = study_row(details, notes.get(details.view.name, ""))
            rows.append(row | _compared_columns(row, fetch_compared_result(self._api, details.view)))
        return rows

    def compare(self, *studies: str, metric: str | None = None) -> list[Row]:
        """Return one row per study, ranked by a metric. A single name stands for that study and its variants.

        A row has the metric's ``value``, its 95 % interval from ``lower`` to ``upper``, and a column ``setting.NAME``
        for each argument or setting that differs. ``has_best_value`` marks the best rows with the same ``target`` and
        ``validation_set``. ``is_clear_winner`` is true only if the intervals support that, and ``note`` says why.
        See docs/reference/metrics.md#comparing-studies.

        Args:
            studies: The names of the studies.
            metric: The default is the first study's monitored metric, or the AUROC if only that has an interval.
        """
        selected = select_studies(studies, self._api.studies(archived=True, proposed=True))
        return comparison_rows(build_comparison(selected, self._api.summary), metric)

    def datasets(self) -> list[dict[str, Any]]:
        """Return one row for each column that a site has published, with its ``type`` and frequent ``values``.

        A site that has published nothing appears as one row with its ``state``.
        """
        return description_rows(self._api.datasets())

    def members(self) -> list[Row]:
        """Return one row per member, with its address, and whether it ``votes``.

        A member that has its own trust anchor also has a ``fingerprint``.
        """
        view = self._api.members()
        addresses = {**view.voters, **view.learners}

        rows = []
        for name, address in sorted(addresses.items()):
            row = {
                "node": name,
                "host": None if address.is_outbound_only else address.host,
                "port": None if address.is_outbound_only else address.mesh_port,
                "votes": name in view.voters,
                "fingerprint": view.fingerprints.get(name),
            }
            rows.append(row)
        return rows

    def member_requests(self) -> list[Row]:
        """Return one row per pending membership change: who asked, how many more must ask, and with which command.

        See docs/reference/operator-api.md#get-v1elections-and-get-v1members-role-changes-and-membership.
        """
        rows = []
        for request in self._api.members().requests:
            row = msgspec.structs.asdict(request)
            row["by"] = ", ".join(request.by)
            rows.append(row)
        return rows

    def member_changes(self) -> list[Row]:
        """Return one row per past membership change, oldest first, with the members that asked for it."""
        rows = []
        for change in self._api.members().changes:
            row = msgspec.structs.asdict(change)
            row["by"] = ", ".join(change.by)
            row["at"] = datetime.fromtimestamp(change.at, UTC)
            rows.append(row)
        return rows

    def models(self, study: str) -> list[Row]:
        """Return one row per model version of a study, oldest first. For an analysis, the list is empty.

        ```python
        pandas.DataFrame(node.models("risk")).plot(x="version", y="loss")
        ```

        In a row, ``held_out`` is the number of validation samples, and ``own.NAME`` is a custom metric.
        For the other columns, see docs/reference/operator-api.md#get-v1lineage-model-versions.
        """
        for details in self._api.studies(archived=True, name=study):
            if details.view.name == study and details.view.is_analysis:
                return []
        return [model_row(entry) for entry in self._api.lineage(study)]

    def site_results(self, study: str, version: int | VersionAlias | None = None) -> list[Row]:
        """Return one row per site and model version, if the study sets ``privacy.site_metrics = "shared"``.

        The cluster retains these results for the best model and for recent models. ``version`` selects one model. By
        default, all retained results are returned. See docs/reference/operator-api.md#results-for-each-site.
        """
        if version is not None:
            return site_rows(self._api.lineage_entry(version, study))

        rows = []
        for entry in self._api.lineage(study):
            rows.extend(site_rows(entry))
        return rows

    def result(self, study: str) -> dict[str, dict[str, list[Any]]]:
        """Return the tables of a study's result by name, each as columns that ``pandas.DataFrame`` accepts.

        For a training or an evaluation, they summarize the best model so far: ``performance`` has its metrics with
        their confidence intervals, and ``participation`` the sites that they describe.
        See docs/reference/metrics.md#tables.

        For an analysis, they are its tables once it has finished. A table that has failed has only the column
        ``error``, and is logged as a warning. If all tables have failed, ``OperatorError`` is raised.
        """
        view = self._api.study(study, archived=True).view
        if view.kind.has_model:
            resolve_alias("best", view)  # explains why a study has no best model
            return summary_tables(self._api.summary(study))

        result = self._api.result(study)
        errors = {name: escape_unprintable(table.error) for name, table in result.tables.items() if table.error}
        if errors and len(errors) == len(result.tables):
            reasons = "; ".join(f"{name}: {error}" for name, error in errors.items())
            raise OperatorError(f"the analysis {study} has failed: {reasons}")
        for name, error in errors.items():
            log.warning("the table %s of %s has failed: %s", name, study, error)

        tables = {}
        for name, table in result.tables.items():
            tables[name] = {"error": [table.error]} if table.error else table.columns
        return tables

    def result_details(self, study: str) -> dict[str, Row]:
        """Return each analysis table's ``sites``, ``rows``, ``rows_left_out``, ``error`` and further values."""
        return self._api.result(study).details

    def traceback(self, study: str, site: str) -> str:
        """Return the traceback that a site's operator has released to this site, with control characters escaped.

        Only the site that started the study and the proposer of the failed revision receive it. See
        docs/operations/troubleshooting.md#a-script-fails-at-one-site.

        Raises:
            OperatorError: the site has released none, or it has not arrived yet.
        """
        return escape_lines(self._api.traceback(study, site).text)

    def settings(self, study: str) -> dict[str, Any]:
        """Return a study's complete settings, including defaults. You can edit them, and start them under another name.

        Like ``study show``, this counts as this site's review for ``approve``, and is about any pending amendment.
        """
        details = find_decision_subject(self._api.study(study, archived=True), load(self._file).node)
        if warning := approval.record_review(self._api, study, details):
            log.warning("%s", warning)
        _log_key_notices(details.study)

        settings: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(details.study))
        settings.pop("amends", None)
        return settings

    def code(self, study: str) -> str:
        """Return the files of a study's bundle as ``study code`` prints them, or those of its pending amendment.

        None of the code runs. Like ``settings``, this counts as this site's review for ``approve``.
        """
        return run_command(self._file, "study code", [study], {})

    def draft(
        self,
        name: str,
        script: Path | str | None = None,
        arguments: Sequence[object] | None = None,
        **options: object,
    ) -> Path:
        """Write the study file ``NAME.toml`` as ``study new`` does, and return its path.

        ```python
        path = node.draft("risk", label="died", all_sites=True)
        path = node.draft("scans", "train.py", ["--lr", 0.1], rounds=10)
        node.start(path)
        ```

        Read the summary that it prints, which shows any values copied from your data.

        Args:
            name: The study's name.
            script: A training script, which the study sends to the sites with the code in its directory.
            arguments: The script's arguments. With ``from_``, they replace those of the original.
            **options: The options of ``study new``. Pass a list to repeat an option, and write ``--class`` and
                ``--from`` as ``class_`` and ``from_``.
        """
        options = {key.removesuffix("_"): value for key, value in options.items()}
        paths = [name] if script is None else [name, script]
        report = run_script_command(self._file, "study new", paths, {"config": self._file, **options}, arguments)
        sys.stderr.write(report)  # not logged, because the user must see which values the draft discloses
        return Path(name.removesuffix(".toml") + ".toml").absolute()

    def simulate(
        self, study: Path | str, arguments: Sequence[object] | None = None, **options: object
    ) -> dict[str, Any] | None:
        """Run a study file or a script on simulated sites on this machine, as ``simulate`` does.

        ```python
        results = node.simulate("train.py", ["--lr", 0.1], data=["a", "b", "c"])
        ```

        The command's tables and notes appear when it has ended.

        Args:
            study: The path of a study file, such as the result of ``draft``, or of a training script.
            arguments: The arguments of a script that has no study file.
            **options: The options of ``simulate``. Pass a list to repeat an option.

        Returns:
            For a script or its study, the results of ``simulate --json``, with the ``curves`` and each site's metrics.
            For another task, None.
        """
        path = Path(study)
        has_script = path.suffix == ".py" or task_type(load_study(path).task).runs_script
        output = run_script_command(self._file, "simulate", [path], {**options, "json": has_script}, arguments)
        if not has_script:
            sys.stderr.write(output)
            return None

        results: dict[str, Any] = msgspec.json.decode(output)
        return results

    def start(self, study: Path | str | Mapping[str, Any]) -> str:
        """Start a study on the cluster, approve it at this site, and return its name.

        If the node requires approvals, only root can call ``start``, ``approve`` and ``refuse``, so other users call
        ``propose``.

        Args:
            study: The path of a study file, or a dictionary with the same content. A key without effect is logged as a
                warning.
        """
        parsed, initial, bundle = _read_study(study)
        approval.approve_and_start(self._file, parsed, initial, bundle)
        return parsed.name

    def amend(
        self, study: str, script: Path | str | None = None, arguments: Sequence[object] | None = None, **options: object
    ) -> None:
        """Change a study's code, rounds or sites as ``study amend`` does, which approves the change at this site.

        ```python
        node.amend("scans", "train.py", ["--lr", 0.01], rounds=80, add_site="e")
        node.amend("scans", withdraw=True)
        ```

        The study keeps training until its sites have decided. Read the summary that it prints.

        Args:
            study: The study's name.
            script: The changed script. Without it, the code stays.
            arguments: The script's new arguments, which replace all earlier ones.
            **options: The options of ``study amend``. Pass a list to repeat an option.
        """
        paths = [study] if script is None else [study, script]
        report = run_script_command(self._file, "study amend", paths, {"config": self._file, **options}, arguments)
        sys.stderr.write(report)

    def propose(self, study: Path | str | Mapping[str, Any]) -> str:
        """Like ``start``, but approve nothing, so that no root is needed.

        The study waits at this node until this site approves it, or an approval of variants covers it.
        See docs/reference/approvals.md#proposals.
        """
        parsed, initial, bundle = _read_study(study)
        view = proposals.propose(self._api, parsed, initial, bundle)
        if view.proposal:
            _log_wait(view)
        return parsed.name

    def approve(
        self,
        study: str,
        digest: str = "",
        *,
        variants: int | None = None,
        note: str = "",
        allow: Mapping[str, Iterable[object]] | None = None,
        allow_difference: bool = False,
    ) -> None:
        """Allow a study to use this site's data, and start it if it is a proposal. Review its ``settings`` first.

        A ``UserWarning`` says if this site can't run the study. See docs/reference/approvals.md.

        Args:
            study: The study's name.
            digest: The ``digest`` or the ``amendment_digest`` that you have reviewed, from ``studies``. The study is
                approved only if it still has this digest. A prefix of fewer than 40 digits is unsafe, and causes a
                ``UserWarning``. Without a digest, the approval fails for a proposal, and for a study that has changed
                since this site last viewed it.
            variants: The total number of the study's variants that the approval covers. 0 only withdraws the approval
                of variants.
            note: A text that all members read.
            allow: The values that variants may give a script's arguments, such as ``{"--lr": [0.1, 0.03]}``.
            allow_difference: Lets one run of this analysis differ from earlier ones in fewer than 10 of this site's
                persons, whose values all members can then compute. It also lets ``federated_sum`` sum changed data.
        """
        if variants == 0 and not allow:
            approval.withdraw_variants(self._file, study, note)
            return

        if warning := approval.short_prefix_warning(digest):
            warnings.warn(warning, stacklevel=2)
        warning = approval.approve(
            self._file, study, digest, variants=variants, note=note, allow=allow, allow_difference=allow_difference
        )
        if warning:
            warnings.warn(warning, stacklevel=2)
        for warning in await_readiness(self._api, study).warnings:
            warnings.warn(warning, stacklevel=2)

    def refuse(self, study: str, *, note: str = "", allow_repeat: bool = False, amendment: bool = False) -> None:
        """Deny a study any further use of this site's data. That includes deleted studies with its name.

        All members read the ``note``. With ``allow_repeat``, the study may repeat a sum without this site, which
        reveals this site's part of the earlier sum to all members. With ``amendment``, only the pending amendment is
        refused, and this site leaves the study once that takes effect.
        """
        if amendment:
            if warning := approval.refuse_amendment(self._file, study, note):
                warnings.warn(warning, stacklevel=2)
            return

        refusal = approval.refuse(self._file, study, note, allow_repeat=allow_repeat)
        if refusal.warning:
            warnings.warn(refusal.warning, stacklevel=2)

    def pause(self, study: str) -> None:
        """Pause a study. The sites keep their work, except for what the view's ``pause_warning`` names."""
        self._api.submit_request(SetStudyState(study=study, to="pause"))

    def resume(self, study: str) -> None:
        """Resume a paused study."""
        self._api.submit_request(SetStudyState(study=study, to="resume"))

    def stop(self, study: str) -> None:
        """Stop a study permanently. Its models are kept."""
        self._api.submit_request(SetStudyState(study=study, to="stop"))

    def watch(self, study: str) -> Iterator[Row]:
        """Yield each row of ``models`` once its model has been evaluated or superseded, until the study is finished.

        Version 0 is omitted if it was not evaluated, as when the study begins with a statistics round.
        The iteration has no timeout. It logs a warning while the study waits or the node restarts.
        For an analysis, it yields nothing and only waits for the end, after which you can call ``result``.
        """
        proposals.await_start(self._api, study, on_wait=_log_wait)

        last_version = -1  # below every version
        last_reason = ""
        for view, lineage in self._poll(study):
            for entry in _settled_entries(view, lineage):
                if entry.version <= last_version:
                    continue
                last_version = entry.version
                if entry.version == 0 and entry.metrics is None:
                    continue  # a statistics round does not evaluate the initial model
                yield model_row(entry)

            if view.state == "finished":
                return

            missing_approvals = view.lacks
            is_training = view.state == "training" and not missing_approvals
            expects_approvals = bool(view.variant_sites) and view.age_s < VARIANT_APPROVAL_S
            wait_reason = "" if is_training or expects_approvals else view.text
            if wait_reason and wait_reason != last_reason:
                _log_wait(view)
            last_reason = wait_reason

    def _poll(self, study: str) -> Iterator[tuple[StudyView, list[LineageEntry]]]:
        """Poll a study's state and lineage forever. After the first response, wait through node restarts."""
        has_responded = False
        is_unavailable = False

        while True:
            try:
                view = self._api.study(study).view
                lineage = self._api.lineage(study)
            except NodeGoneError as error:
                if not has_responded:
                    raise
                if not is_unavailable:
                    log.warning("%s; retrying", error)
                is_unavailable = True
            else:
                has_responded = True
                is_unavailable = False
                yield view, lineage

            time.sleep(POLL_INTERVAL_S)

    def weights(self, study: str, version: int | VersionAlias | None = None) -> dict[str, Any]:
        """Return a model's state dict, with NumPy arrays unless you have imported PyTorch.

        ``version`` defaults to the best model, or to the latest model if none has been evaluated. The version's number
        is logged at level INFO.
        """
        view = self._api.study(study, archived=True).view
        require_training(view)
        if version is None:
            version = "latest" if view.best is None else "best"

        number = resolve_alias(version, view) if isinstance(version, str) else version
        entry = self._api.lineage_entry(number, study)
        if isinstance(version, str) and view.data.selection_warning:
            log.warning("%s: %s", view.name, view.data.selection_warning)
        log.info("loading %s", describe_version(version, entry))
        model = self._api.model(entry)
        require_buffers(model)
        return decode_weights(model)

    def report(self, study: str, out: Path | str) -> Path:
        """Write a study's report, tables and plots to the directory ``out``, and return that directory.

        The report has a script's arguments, which may hold paths.
        """
        run_command(self._file, "study result", [study], {"out": out})
        return Path(out)

    def export(self, study: str, out: Path | str, version: int | VersionAlias = "best", **options: object) -> Path:
        """Write a model to ``out``, and return that path.

        ``options`` are those of ``p2pfl-node model export``, such as ``format="onnx"`` or ``force=True``.
        """
        summary = run_command(self._file, "model export", [version], {"study": study, "out": out, **options})
        log.info("%s", summary.strip())
        return Path(out)

    def predict(
        self,
        study: str,
        table: Any,
        out: Path | str | None = None,
        version: int | VersionAlias = "best",
        **options: object,
    ) -> Any:
        """Predict the rows of a pandas DataFrame or of a file, or a directory of images.

        ```python
        predictions = node.predict("risk", pandas.read_csv("patients.csv"))
        ```

        The first call starts a process, which makes further calls fast. It ends with your program, or after ten idle
        minutes. Simultaneous calls need a process each. For root on an installed node, each call starts the trainer's
        sandbox, and takes some seconds.

        Args:
            study: The study's name.
            table: A DataFrame or a path. DataFrames need pandas and PyArrow, and a named index counts as a column.
            out: The file for the rows and their predictions. Without it, nothing is written to disk. If this site's
                local model was used for the file, the command's summary is logged as a warning.
            version: The version of the model.
            **options: The options of ``p2pfl-node model predict``, such as ``threshold=0.2`` or ``common=True``.

        Returns:
            The path ``out``, or else a DataFrame of predictions with the index of ``table`` and with classes as
            strings. Its ``attrs["summary"]`` holds the command's output, and ``attrs["personalized"]`` says whether
            this site's local model was used.
        """
        is_frame = not isinstance(table, str | os.PathLike)
        source = "the frame" if is_frame else table
        content = encode_frame(table) if is_frame else b""
        target = "the predictions" if out is None else out
        options = {"study": study, "out": target, "frame_in": is_frame, "frame_out": out is None, **options}

        output = run_predict_command(self._file, [version, source], options, content)
        printed, _, encoded = output.partition(FRAME_SEPARATOR)
        summary, _, encoded_fields = printed.partition(FIELDS_SEPARATOR)
        text = summary.decode(errors="replace").strip()
        fields = msgspec.json.decode(encoded_fields or b"{}")
        is_unnoticed = fields.get("personalized") and out is not None  # a path can't say so
        log.log(logging.WARNING if is_unnoticed else logging.INFO, "%s", text)
        if out is not None:
            return Path(out)

        predictions = decode_frame(encoded)
        predictions.attrs = {**fields, "summary": text}
        if is_frame:
            predictions.index = table.index.copy()
        return predictions


def _read_study(study: Path | str | Mapping[str, Any]) -> tuple[Study, Buffer | None, Bundle | None]:
    """Return a new study, its initial model and its code. The last two are None if the study names no such files."""
    if isinstance(study, Mapping):
        parsed = study_from_mapping(study)
        folder = Path()
    else:
        parsed = load_study(Path(study))
        folder = Path(study).parent

    if warning := changed_source_warning(parsed, folder):
        log.warning("%s", warning)
    _log_key_notices(parsed)

    initial = read_initial_model(parsed, folder)
    bundle = read_study_bundle(parsed, folder)
    return parsed, initial, bundle


def _log_wait(view: StudyView) -> None:
    log.warning("%s %s%s", view.name, view.text, _describe_remedy(view))


def _log_key_notices(study: Study) -> None:
    for notice in find_key_notices(study):
        level = logging.WARNING if notice.rule.is_warning else logging.INFO
        log.log(level, "%s: %s", study.name, notice.text)
