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
from appliance.sdk.tracking.results import Result
from appliance.sdk.views.studies import StudyDetails

_ID_TAG = "p2pfl.id"
_MAX_PARAMETER_LENGTH = 6000
_MAX_ERROR_LENGTH = 600


class MlflowRun:
    """A study's run. Its parameters are the study's settings, and its steps are the rounds.

    Attributes:
        location: the experiment and the run's ID, for display.
    """

    def __init__(self, uri: str, cluster: str, details: StudyDetails) -> None:
        """Find or create the run, in the experiment $MLFLOW_EXPERIMENT_NAME or ``cluster``. Raises TrackerError."""
        self._uri = uri
        self._pending: dict[tuple[str, int], Metric] = {}
        """Values that wait for a retry. By then, the cluster may have dropped a site's results."""
        experiment = os.environ.get("MLFLOW_EXPERIMENT_NAME") or cluster
        with self._reporting_errors():
            self._client = MlflowClient(uri)
            self._run_id = self._find_or_create(experiment, details)
            self._written = {
                (key, metric.step)
                for key in self._client.get_run(self._run_id).data.metrics
                for metric in self._client.get_metric_history(self._run_id, key)
            }
            settings = _flatten(msgspec.json.decode(msgspec.json.encode(details.study)))
            self._client.log_batch(self._run_id, params=[Param(*each) for each in dict(settings).items()])
        self.location = f"MLflow experiment {experiment}, run {self._run_id}"

    def _find_or_create(self, name: str, details: StudyDetails) -> str:
        experiment = self._client.get_experiment_by_name(name)
        experiment_id = self._client.create_experiment(name) if experiment is None else experiment.experiment_id
        # A deleted study can be started again with the same digest.
        identity = f"{details.digest}@{details.at}"
        found = self._client.search_runs([experiment_id], f"tags.`{_ID_TAG}` = '{identity}'", max_results=1)
        tags = {_ID_TAG: identity, "p2pfl.started_by": details.by}
        run = found[0] if found else self._client.create_run(experiment_id, _ms(details.at), tags, details.study.name)
        return str(run.info.run_id)

    def update(self, details: StudyDetails, results: Iterable[Result]) -> None:
        """Log the values that the run lacks, and the study's state. Raises TrackerError."""
        view, metrics, last_commit = details.view, self._pending, details.at
        tags = {"p2pfl.state": view.text}
        for entry, round_, site, values in results:
            last_commit = entry.committed_at
            if entry.epsilon_note:
                tags["p2pfl.epsilon_note"] = entry.epsilon_note
            if round_ is None:
                continue
            named = {f"{site}/{_key(name)}" if site else _key(name): value for name, value in values.items()}
            if site is None and view.best and view.best.version == entry.version:
                # MLflow's table of runs shows a metric's last value, which need not be the best model's.
                value = MetricSpec(view.watch, view.better).get_value(view.best.metrics)
                named |= {} if value is None else {f"best/{_key(view.watch)}": value}
                tags["p2pfl.best_version"] = str(entry.version)
            for key, value in named.items():
                if (key, round_) not in self._written:
                    metrics.setdefault((key, round_), Metric(key, value, _ms(entry.committed_at), round_))
        with self._reporting_errors():
            self._client.log_batch(self._run_id, [*metrics.values()], tags=[RunTag(*each) for each in tags.items()])
            self._written.update(metrics)
            metrics.clear()
            if view.state == "finished":
                self._client.set_terminated(self._run_id, end_time=_ms(last_commit))

    @contextlib.contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # each of MLflow's stores and plug-ins has its own exceptions
            reason = " ".join((error.message if isinstance(error, MlflowException) else str(error)).split())
            reason = re.sub(
                r"(?i)<(!doctype|html).*", "a web page; check the URI, the proxy and the credentials", reason
            )
            message = f"MLflow at {self._uri}: {_describe_status(error)}{reason}"
            if password := urllib.parse.urlsplit(self._uri).password:
                message = message.replace(password, "***")
            raise TrackerError(escape_unprintable(textwrap.shorten(message, _MAX_ERROR_LENGTH))) from None


def _describe_status(error: Exception) -> str:
    """Return the HTTP status behind an error. MLflow's exceptions omit it, so it is taken from their traceback."""
    responses: list[Any] = [frame.f_locals.get("response") for frame, _ in traceback.walk_tb(error.__traceback__)]
    status = next((each.status_code for each in reversed(responses) if hasattr(each, "status_code")), HTTPStatus.OK)
    return "" if status == HTTPStatus.OK else f"HTTP {status}: "


def _flatten(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in settings.items():
        key = prefix + _key(name)
        if isinstance(value, dict) and key.count(".") < 2:
            yield from _flatten(value, f"{key}.")
        elif value is not None:
            text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
            yield key, text if len(text) <= _MAX_PARAMETER_LENGTH else "too long for MLflow; see p2pfl-node study show"


def _key(name: str) -> str:
    """Replace the characters that MLflow rejects, or reads as a path, so that different names stay different."""
    return re.sub(r"[^\w .-]|\.(?![\w])", lambda found: f"_{ord(found[0]):x}_", name)


def _ms(unix_time: float) -> int:
    return round(1000 * unix_time)
