"""Results as an MLflow run, written with MLflow's client."""

import contextlib
import json
import os
import re
import textwrap
import traceback
import urllib.parse
from collections.abc import Iterable, Iterator, Mapping
from http import HTTPStatus
from typing import Any

import msgspec
from mlflow import MlflowClient
from mlflow.entities import Metric, Param, RunTag
from mlflow.exceptions import MlflowException

from appliance.common.errors import TrackerError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.study import Study
from appliance.sdk.tracking.results import Result
from appliance.sdk.views.studies import StudyDetails, StudyView

_ID_TAG = "p2pfl.id"
_MAX_PARAMETER_LENGTH = 6000
_MAX_ERROR_LENGTH = 600
_MAX_KEY_DOTS = 2
"""Settings that are nested deeper become one parameter with a JSON value."""
_WEB_PAGE = re.compile(r"(?i)<(!doctype|html).*")
_UNSAFE_KEY_CHARACTER = re.compile(r"[^\w .-]|\.(?![\w])")


class MlflowRun:
    """A study's run. Its parameters are the study's settings, and its steps are the rounds.

    A parameter can't change, so those that a revision has changed get its number as a prefix: ``revision_2.``.

    Attributes:
        location: the experiment and the run's ID, for display.
    """

    def __init__(self, uri: str, cluster: str, details: StudyDetails) -> None:
        """Find or create the run, in the experiment $MLFLOW_EXPERIMENT_NAME or ``cluster``. Raises TrackerError."""
        self._uri = uri
        self._pending: dict[tuple[str, int], Metric] = {}
        """Values that wait for a retry. By then, the cluster may have dropped a site's results."""
        self._logged_settings: set[str] = set()

        experiment = os.environ.get("MLFLOW_EXPERIMENT_NAME") or cluster
        with self._reporting_errors():
            self._client = MlflowClient(uri)
            self._run_id = self._find_or_create(experiment, details)
            self._written = self._read_written()
            self._log_settings(details)
        self.location = f"MLflow experiment {experiment}, run {self._run_id}"

    def _find_or_create(self, name: str, details: StudyDetails) -> str:
        """Return the ID of the study's run in the experiment ``name``."""
        experiment = self._client.get_experiment_by_name(name)
        if experiment is None:
            experiment_id = self._client.create_experiment(name)
        else:
            experiment_id = experiment.experiment_id

        # A deleted study can be started again with the same digest.
        identity = f"{details.study.first_digest}@{details.at}"
        runs = self._client.search_runs([experiment_id], f"tags.`{_ID_TAG}` = '{identity}'", max_results=1)
        if runs:
            return str(runs[0].info.run_id)

        tags = {_ID_TAG: identity, "p2pfl.started_by": details.by}
        run = self._client.create_run(experiment_id, start_time=_ms(details.at), tags=tags, run_name=details.study.name)
        return str(run.info.run_id)

    def _read_written(self) -> set[tuple[str, int]]:
        """Return the key and the step of each value that the run has."""
        written = set()
        for key in self._client.get_run(self._run_id).data.metrics:
            for metric in self._client.get_metric_history(self._run_id, key):
                written.add((key, metric.step))
        return written

    def _log_settings(self, details: StudyDetails) -> None:
        params = [Param(key, text) for key, text in _settings(details) if key not in self._logged_settings]
        if params:
            self._client.log_batch(self._run_id, params=params)
            self._logged_settings.update(param.key for param in params)

    def update(self, details: StudyDetails, results: Iterable[Result]) -> None:
        """Log the values that the run lacks, and the study's state. Raises TrackerError."""
        view = details.view
        best_version = None if view.best is None else view.best.version
        last_commit = details.at
        tags = {"p2pfl.state": view.text}

        for entry, round_, site, values in results:
            last_commit = entry.committed_at
            if entry.epsilon_note:
                tags["p2pfl.epsilon_note"] = entry.epsilon_note
            if round_ is None:
                continue

            prefix = f"{site}/" if site else ""
            by_key = {prefix + _key(name): value for name, value in values.items()}
            if site is None and entry.version == best_version:
                # MLflow's table of runs shows a metric's last value, which need not be the best model's.
                best_value = _best_value(view)
                if best_value is not None:
                    by_key[f"best/{_key(view.watch)}"] = best_value
                tags["p2pfl.best_version"] = str(entry.version)
            self._add_pending(by_key, step=round_, committed_at=entry.committed_at)

        with self._reporting_errors():
            self._log_settings(details)
            metrics = list(self._pending.values())
            run_tags = [RunTag(key, value) for key, value in tags.items()]
            self._client.log_batch(self._run_id, metrics, tags=run_tags)
            self._written.update(self._pending)
            self._pending.clear()
            if view.state == "finished":
                self._client.set_terminated(self._run_id, end_time=_ms(last_commit))
            elif len(details.revisions) > 1:  # an amendment may have extended a finished study
                self._client.update_run(self._run_id, status="RUNNING")

    def _add_pending(self, values: Mapping[str, float], *, step: int, committed_at: float) -> None:
        """Queue the values of one step that are neither written nor pending."""
        for key, value in values.items():
            if (key, step) not in self._written:
                metric = Metric(key=key, value=value, timestamp=_ms(committed_at), step=step)
                self._pending.setdefault((key, step), metric)

    @contextlib.contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # each of MLflow's stores and plug-ins has its own exceptions
            text = error.message if isinstance(error, MlflowException) else str(error)
            one_line = " ".join(text.split())
            reason = _WEB_PAGE.sub("a web page; check the URI, the proxy and the credentials", one_line)

            message = f"MLflow at {self._uri}: {_describe_status(error)}{reason}"
            if password := urllib.parse.urlsplit(self._uri).password:
                message = message.replace(password, "***")
            message = textwrap.shorten(message, _MAX_ERROR_LENGTH)
            raise TrackerError(escape_unprintable(message)) from None


def _best_value(view: StudyView) -> float | None:
    """Return the watched metric of a study's best model; None without a best model, or if it lacks that metric."""
    if view.best is None:
        return None
    return MetricSpec(name=view.watch, better=view.better).get_value(view.best.metrics)


def _describe_status(error: Exception) -> str:
    """Return the HTTP status behind an error, as in "HTTP 403: "; empty if there is none.

    MLflow's exceptions omit the status, so it is taken from the innermost response in their traceback.
    """
    status = HTTPStatus.OK
    for frame, _ in traceback.walk_tb(error.__traceback__):
        response = frame.f_locals.get("response")
        if response is not None and hasattr(response, "status_code"):
            status = response.status_code
    return "" if status == HTTPStatus.OK else f"HTTP {status}: "


def _settings(details: StudyDetails) -> Iterator[tuple[str, str]]:
    """Yield the key and the text of each of the first settings, and of each change by a revision."""
    first = details.revisions[0].study if details.revisions else details.study
    previous = _flatten_study(first)
    yield from previous.items()

    for revision in details.revisions[1:]:
        if revision.last_round < revision.first_round:
            continue  # without a round, it can be withdrawn without a trace, and another can take its number

        current = _flatten_study(revision.study)
        for key in sorted(current.keys() | previous.keys()):
            if current.get(key) != previous.get(key):
                yield f"revision_{revision.number}.{key}", current.get(key, "unset")
        previous = current


def _flatten_study(study: Study) -> dict[str, str]:
    settings = msgspec.json.decode(msgspec.json.encode(study))
    settings.pop("amends", None)
    return dict(_flatten(settings))


def _flatten(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the dotted key and the text of each setting that is not None."""
    for name, value in settings.items():
        key = prefix + _key(name)
        if isinstance(value, dict) and key.count(".") < _MAX_KEY_DOTS:
            yield from _flatten(value, prefix=f"{key}.")
        elif value is not None:
            text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
            if len(text) > _MAX_PARAMETER_LENGTH:
                text = "too long for MLflow; see p2pfl-node study show"
            yield key, text


def _key(name: str) -> str:
    """Replace the characters that MLflow rejects, or reads as a path, so that different names stay different."""
    return _UNSAFE_KEY_CHARACTER.sub(_escape_character, name)


def _escape_character(match: re.Match[str]) -> str:
    code_point = ord(match.group())
    return f"_{code_point:x}_"


def _ms(unix_time: float) -> int:
    return round(1000 * unix_time)
