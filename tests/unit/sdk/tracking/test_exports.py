"""Results by round, and their exports, for lineages that a short real run does not produce."""

import csv
import io
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from types import SimpleNamespace
from unittest import mock

import pytest
from mlflow.utils.validation import _validate_metric_name
from msgspec.structs import replace
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from appliance.cli.study.metrics import _follow
from appliance.common.errors import OperatorError, TrackerError
from appliance.protocol.guarantee import AS_REPORTED
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Amends, Study
from appliance.sdk.tracking.csv_table import render_csv
from appliance.sdk.tracking.mlflow_run import MlflowRun, _key
from appliance.sdk.tracking.results import study_results
from appliance.sdk.tracking.tensorboard_runs import TensorBoardRuns
from appliance.sdk.views.amendments import RevisionView
from appliance.sdk.views.models import LineageEntry, SiteResultView
from appliance.sdk.views.studies import StudyDetails

DIGEST = "sha256:" + "0" * 64
DETAILS = StudyDetails(None, Study("s"), DIGEST, "a", 0.0)


def entry(version, study_round=None, loss=None, *, rolled_back_to=None, own=None):
    metrics = None if loss is None else Metrics(0.0, loss, 100, own=own or {})
    sites = {"a": SiteResultView(40, 0.4, metrics, 1.0, limited=False)} if metrics else {}
    fields = (
        "s",
        version,
        version,
        1,
        "a",
        DIGEST,
        None,
        3,
        3,
        500,
        metrics,
        {},
        1e9,
        2.0,
        rolled_back_to,
        "",
        "",
        True,
    )
    return LineageEntry(*fields, sites=sites, study_round=study_round)


LINEAGE = [entry(0), entry(1, None, 9.0), entry(2, 1, 2.0), entry(3, 2, 50.0), entry(4, None, 2.0, rolled_back_to=2)]
LINEAGE += [entry(5, 3, 1.0), entry(6, 4)]


def test_a_rollback_is_in_the_table_but_on_no_curve():
    rows = [*csv.DictReader(io.StringIO(render_csv([*study_results(LINEAGE, by_site=False)], {"s": 5})))]
    assert [(row["round"], row["loss"]) for row in rows] == [
        *[("", ""), ("0", "9.0"), ("1", "2.0"), ("2", "50.0"), ("", "2.0"), ("3", "1.0"), ("4", "")]
    ]
    assert (rows[4]["rolled_back_to"], rows[5]["best"]) == ("2", "True")
    assert "accuracy" not in rows[0]


def test_results_by_site_are_exported_only_on_request():
    assert {each.site for each in study_results(LINEAGE, by_site=False)} == {None}
    assert [each.values["samples"] for each in study_results(LINEAGE[:2], by_site=True) if each.site] == [40]


def test_a_custom_metric_never_replaces_another_value():
    (result,) = study_results([entry(0, None, 1.0, own={"samples": 7.0, "loss": 3.0, "dice": 0.5})], by_site=False)
    expected = {"samples": 500, "own.samples": 7.0, "loss": 1.0, "own.loss": 3.0, "dice": 0.5}
    assert {name: result.values[name] for name in expected} == expected


def test_tensorboard_gets_each_point_once_and_a_run_for_each_site(tmp_path):
    for known in (3, 3, len(LINEAGE)):
        runs = TensorBoardRuns(tmp_path, DETAILS)
        runs.update(DETAILS, study_results(LINEAGE[:known], by_site=known > 3))
    for run in (runs.location, f"{runs.location}/a"):
        points = EventAccumulator(run).Reload().Scalars("loss")
        assert [(point.step, point.value) for point in points] == [(0, 9.0), (1, 2.0), (2, 50.0), (3, 1.0)]


def test_an_unwritable_log_directory_is_named(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(OperatorError, match="file"):
        TensorBoardRuns(tmp_path / "file", DETAILS).update(DETAILS, ())


def test_every_metric_name_gets_its_own_valid_mlflow_key():
    names = ["hits (%)", "hits (/)", "a/../b", "a//b", "a/", "a.", "mAP 0.5", "absolute error"]
    keys = [*map(_key, names)]
    assert len(set(keys)) == len(names)
    assert keys[-2:] == names[-2:]
    for key in keys:
        _validate_metric_name(key)


@pytest.mark.slow
def test_follow_outlasts_mlflow_outage_and_loses_no_value(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.chdir(tmp_path)
    details = StudyDetails(SimpleNamespace(text="", best=None, state="training"), Study("s"), DIGEST, "a", 0.0)
    run, lineage = MlflowRun(f"sqlite:///{tmp_path}/m.db", "c", details), [entry(1, 1, 3.0)]

    def watch(_):
        with mock.patch.object(run._client, "log_batch", side_effect=OSError("<html>" + "Sign in " * 4000)):
            yield {"version": 1}
        lineage[:] = [replace(entry(2, 2, 2.0), epsilon_note=AS_REPORTED)]
        yield {"version": 2}

    api = SimpleNamespace(study=lambda _: details, lineage=lambda _: lineage)
    capsys.readouterr()
    _follow(SimpleNamespace(watch=watch), api, details, [run], 0, by_site=True)
    assert 0 < len(capsys.readouterr().err) < 400
    history = run._client.get_metric_history(run._run_id, "a/loss")
    assert sorted((each.step, each.value) for each in history) == [(1, 3.0), (2, 2.0)]
    assert run._client.get_run(run._run_id).data.tags["p2pfl.epsilon_note"] == AS_REPORTED


@pytest.mark.slow
def test_amended_study_continues_its_mlflow_run(tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.chdir(tmp_path)
    first = Study("s", rounds=Rounds(last=1))
    second = replace(first, rounds=Rounds(last=9), amends=Amends(2, first.digest, first.digest))
    shared = {"by": "a", "at": 0.0, "base_version": 0}
    revisions = [
        RevisionView(number=1, study=first, digest=first.digest, first_round=1, last_round=1, **shared),
        RevisionView(number=2, study=second, digest=second.digest, first_round=2, last_round=2, **shared),
    ]
    lineage = [entry(1, 1, 3.0), replace(entry(2, 2, 2.0), revision=2)]

    run_ids = set()
    for count, state in [(1, "finished"), (2, "training")]:
        study = revisions[count - 1].study
        view = SimpleNamespace(text="", best=None, state=state)
        details = StudyDetails(view, study, study.digest, "a", 0.0, revisions=revisions[:count])
        run = MlflowRun(f"sqlite:///{tmp_path}/m.db", "c", details)
        run.update(details, study_results(lineage[:count], by_site=False))
        run_ids.add(run._run_id)

    (run_id,) = run_ids
    logged = run._client.get_run(run_id)
    assert (logged.data.params["rounds.last"], logged.data.params["revision_2.rounds.last"]) == ("1", "9")
    assert (logged.data.metrics["revision"], logged.info.status) == (2, "RUNNING")


@pytest.mark.parametrize(("status", "body"), [(503, b"{}"), (403, b"<html>Sign in</html>")])
def test_mlflow_error_names_the_http_status(monkeypatch, status, body):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever).start()
        try:
            with pytest.raises(TrackerError, match=f"HTTP {status}"):
                MlflowRun(f"http://127.0.0.1:{server.server_port}", "c", DETAILS)
        finally:
            server.shutdown()
