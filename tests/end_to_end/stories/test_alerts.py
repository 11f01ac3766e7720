"""The alerts that the package ships, in a real Prometheus: each fires for its fault, and none on a healthy cluster."""

import asyncio
import contextlib
import json
import shutil
import subprocess
import time
from collections import namedtuple
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
import yaml

from appliance.federation.studies.state import PAUSED_AFTER_FAILURES
from appliance.node.status.diagnostics import diagnose
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.settings import Member
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.models import EvaluationView
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import CertificateView
from appliance.sdk.views.studies import ParticipationView, SiteView, StallView
from tests.end_to_end.browser.scenes import node_view, study
from tests.ports import free_ports
from tests.unit.node.api.fake import STATUS, FakeNode, served

SHIPPED = Path(__file__).parents[3] / "packaging/monitoring"
RULES, DASHBOARD = SHIPPED / "p2pfl-node.rules.yml", SHIPPED / "p2pfl-node-dashboard.json"
DAY_S = 86_400
SETTLE_S = 5.0
"""How long to watch for unexpected alerts: several evaluation intervals."""
LATE = ParticipationView(3, 0, absences={"late": 3}, left_out="late")

Disk = namedtuple("Disk", "total used free")
Alerts = set[tuple[str, str]]
"""Pairs of cluster name and alert name."""

pytestmark = pytest.mark.skipif(shutil.which("prometheus") is None, reason="Prometheus is not installed")


def healthy(members: int) -> FakeNode:
    """Return the leader of a healthy cluster."""
    node, now = FakeNode(), time.time()
    names = [f"node{number}" for number in range(members)]
    node.membership = MembersView({name: Member("h") for name in names}, {})
    node.entries = [msgspec.structs.replace(entry, committed_at=now) for entry in node.entries]
    state = msgspec.structs.replace(
        STATUS,
        studies=[study()],
        study="digits",
        peers=dict.fromkeys(names[1:], "up"),
        voters=names,
        sites=dict.fromkeys(names, SiteView("finished")),
        certificate=CertificateView(now + 400 * DAY_S, 400.0, now + 3000 * DAY_S),
        judged=EvaluationView(5, Metrics(0.9, 0.3, 300, f1=0.9, auroc=0.95)),
    )
    node.state = diagnose(state)
    return node


def _change(**fields: object) -> Callable[[FakeNode], None]:
    def change(node: FakeNode) -> None:
        node.state = diagnose(msgspec.structs.replace(node.state, **fields))

    return change


def _node_is_down(node: FakeNode) -> None:
    sites = {**node.state.sites, "node2": SiteView.missing("down")}
    _change(peers={**node.state.peers, "node2": "down"}, sites=sites)(node)


def _site_fails(node: FakeNode) -> None:
    _change(sites={**node.state.sites, "node2": SiteView.missing("task")})(node)


def _site_refuses(node: FakeNode) -> None:
    """A refusal is an operator's decision, so it must not raise an alert."""
    _change(sites={**node.state.sites, "node2": SiteView.missing("refused")})(node)


def _study_finishes(node: FakeNode) -> None:
    _sites_train_at_night(node)
    _change(studies=[study(state="finished")])(node)


def _rounds_stop(node: FakeNode) -> None:
    _sites_train_at_night(node)
    _change(overdue_s=DAY_S / 2)(node)


def _sites_train_at_night(node: FakeNode) -> None:
    """Make the latest model a day old."""
    node.entries = [msgspec.structs.replace(entry, committed_at=time.time() - DAY_S) for entry in node.entries]


def _study_has_problem(kind: str, site: str | None = None) -> Callable[[FakeNode], None]:
    return _change(studies=[study(problems=[ProblemView(kind, "", "", node=site, study="digits")])])


def _study_is_paused(cause: str) -> Callable[[FakeNode], None]:
    return _change(studies=[study(state="paused", text=f"paused: {cause}")])


def _clock_is_wrong(node: FakeNode) -> None:
    ahead = {"node0": 0.0, "node1": 0.2, "node2": 10_800.0}
    nodes = {name: node_view(name, clock_ahead_s=by) for name, by in ahead.items()}
    _change(cluster="hospitals", nodes=nodes)(node)


FAULTS: dict[str, tuple[int, Callable[[FakeNode], None], set[str]]] = {
    "healthy": (5, lambda _: None, set()),
    "of-one": (1, lambda _: None, set()),
    "of-two": (2, lambda _: None, set()),
    "no-leader": (5, _change(ready=False, role="candidate", leader=None), {"P2pflNoLeader"}),
    "one-down": (5, _node_is_down, {"P2pflNodeDown"}),
    "one-of-three-down": (3, _node_is_down, {"P2pflNodeDown", "P2pflOneMoreFailureStopsCluster"}),
    "site-fails": (5, _site_fails, {"P2pflSiteMissing"}),
    "site-left-out": (5, _change(studies=[study(participation={"node2": LATE})]), {"P2pflSiteLeftOut"}),
    "left-out-of-finished": (5, _change(studies=[study(state="finished", participation={"node2": LATE})]), set()),
    "updates-missing": (5, _change(studies=[study(missing_updates=1)]), {"P2pflUpdatesMissing"}),
    "site-refuses": (5, _site_refuses, set()),
    "rounds-stop": (5, _rounds_stop, {"P2pflNoNewModel"}),
    "study-stalls": (5, _change(studies=[study(stall=StallView(2000.0, ["node2"]))]), {"P2pflStudyBlocked"}),
    "study-paused": (
        5,
        _study_is_paused(PAUSED_AFTER_FAILURES),
        {"P2pflStudyPaused"},
    ),
    "operator-pauses": (
        5,
        _study_is_paused("an operator at node1 paused it"),
        set(),
    ),
    "decision-due": (5, _change(studies=[study(undecided=("node0",))]), {"P2pflDecisionDue"}),
    "others-decision": (5, _change(studies=[study(undecided=("node1",))]), set()),
    "just-finished": (5, _change(recent_outcomes={"digits": "finished"}), {"P2pflStudyFinished"}),
    "just-failed": (5, _change(recent_outcomes={"digits": "failed"}), {"P2pflStudyFailed"}),
    "just-stopped": (5, _change(recent_outcomes={"digits": "stopped"}), set()),
    "outlier": (5, _study_has_problem("metrics-outlier", "node2"), {"P2pflSiteStandsApart"}),
    "nights": (5, _sites_train_at_night, set()),
    "study-finished": (5, _study_finishes, set()),
    "clock": (3, _clock_is_wrong, {"P2pflClockWrong"}),
    "fault": (5, _change(faults=["state: can't write /state/log"], fault_areas=["state"]), {"P2pflFault"}),
    "certificate": (
        5,
        _change(
            certificate=CertificateView(time.time() + DAY_S, 1.0, 4e9),
            faults=["certificate: it ends soon"],
            fault_areas=["certificate"],
        ),
        {"P2pflCertificateExpires"},
    ),
    "short-lived": (5, _change(certificate=CertificateView(time.time() + 9 * DAY_S, 9.0, 4e9, 32.0)), set()),
    "short-lived-ends": (
        5,
        _change(certificate=CertificateView(time.time() + 7 * DAY_S, 7.0, 4e9, 32.0)),
        {"P2pflCertificateExpires"},
    ),
    "authority": (
        5,
        _change(certificate=CertificateView(4e9, 900.0, time.time() + DAY_S)),
        {"P2pflCertificateExpires"},
    ),
    "full-disk": (5, lambda _: None, {"P2pflDiskNearlyFull"}),
    "all-gone": (5, lambda _: None, {"P2pflNoLeader"}),
}
"""For each cluster: its size, the fault to inject, and the expected alerts."""


class Prometheus:
    """A running Prometheus."""

    def __init__(self, url: str, session: aiohttp.ClientSession) -> None:
        self._url, self._session = url, session

    async def call_api(self, endpoint: str, **parameters: str) -> Any:
        """Query the Prometheus API and return the response's data."""
        async with self._session.get(f"{self._url}/api/v1/{endpoint}", params=parameters) as response:
            body = await response.json()
        assert body["status"] == "success", body
        return body["data"]

    async def is_ready(self) -> bool:
        """Return whether Prometheus has started."""
        async with self._session.get(f"{self._url}/-/ready") as response:
            return response.status == 200

    async def firing(self) -> Alerts:
        """Return the alerts that fire now."""
        alerts = (await self.call_api("alerts"))["alerts"]
        return {(each["labels"]["job"], each["labels"]["alertname"]) for each in alerts if each["state"] == "firing"}

    async def until(self, condition: Callable[[], Awaitable[bool]], within_s: float) -> None:
        """Wait until the condition is true."""
        end = time.monotonic() + within_s
        while True:
            with contextlib.suppress(aiohttp.ClientConnectionError):
                if await condition():
                    return
            assert time.monotonic() < end, f"not within {within_s:g} s"
            await asyncio.sleep(0.2)


@contextlib.asynccontextmanager
async def _prometheus(folder: Path, ports: dict[str, int]) -> AsyncIterator[Prometheus]:
    """Run Prometheus with the shipped rules, with their ``for`` durations cut to seconds."""
    rules = yaml.safe_load(RULES.read_text())
    for rule in rules["groups"][0]["rules"]:
        rule["for"] = "3s"
    (folder / "rules.yml").write_text(yaml.safe_dump(rules))
    configuration = {
        "global": {"scrape_interval": "2s", "scrape_timeout": "2s", "evaluation_interval": "1s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [
            {"job_name": name, "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]} for name, port in ports.items()
        ],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(configuration))
    address = f"127.0.0.1:{free_ports()}"
    options = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
    with (folder / "log").open("wb") as log:
        command = ["prometheus", *options, f"--web.listen-address={address}", "--log.level=warn"]
        process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
    try:
        async with aiohttp.ClientSession() as session:
            prometheus = Prometheus(f"http://{address}", session)
            await prometheus.until(prometheus.is_ready, within_s=30)
            yield prometheus
    finally:
        process.kill()
        await process.wait()


@pytest.mark.release
async def test_each_alert_fires_for_its_fault_and_none_on_healthy_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disks = dict.fromkeys(FAULTS, Disk(100, 50, 50))
    monkeypatch.setattr("appliance.node.api.metrics.shutil.disk_usage", lambda folder: disks[folder.name])
    nodes = {name: healthy(members) for name, (members, _, _) in FAULTS.items()}
    ports = {name: free_ports() for name in FAULTS}
    async with contextlib.AsyncExitStack() as stack:
        clusters = {name: await stack.enter_async_context(contextlib.AsyncExitStack()) for name in FAULTS}
        for name, cluster in clusters.items():
            await cluster.enter_async_context(served(nodes[name], tmp_path / name, metrics=f"127.0.0.1:{ports[name]}"))
        prometheus = await stack.enter_async_context(_prometheus(tmp_path, ports))

        async def sees_all() -> bool:
            return len((await prometheus.call_api("query", query="p2pfl_ready == 1"))["result"]) == len(FAULTS)

        await prometheus.until(sees_all, within_s=30)
        await asyncio.sleep(SETTLE_S)
        assert (await prometheus.call_api("alerts"))["alerts"] == [], "an alert on a healthy cluster"
        await _check_dashboard(prometheus)

        for name, (_, inject, _) in FAULTS.items():
            inject(nodes[name])
        disks["full-disk"] = Disk(100, 91, 9)
        await clusters["all-gone"].aclose()
        expected = {(name, alert) for name, (_, _, alerts) in FAULTS.items() for alert in alerts}

        async def all_fire() -> bool:
            return await prometheus.firing() >= expected

        await prometheus.until(all_fire, within_s=30)
        await asyncio.sleep(SETTLE_S)
        assert await prometheus.firing() == expected
        shipped = {rule["alert"] for rule in yaml.safe_load(RULES.read_text())["groups"][0]["rules"]}
        assert {alert for _, alert in expected} == shipped, "each alert has a fault here"
        for alert in (await prometheus.call_api("alerts"))["alerts"]:
            text = " ".join(alert["annotations"].values())
            assert "<no value>" not in text
            assert "error" not in text.lower()


@pytest.mark.release
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_alert_lasts_as_long_as_a_total_outage(tmp_path):
    # One sample per minute. All targets fail after 10 minutes, and one returns after 50 hours.
    series = {
        'p2pfl_ready{job="returns"}': "1x10 _x3000 1x120",
        'up{job="returns"}': "1x10 0x2999 1x120",
        'p2pfl_ready{job="removed"}': "1x10",
        'up{job="removed"}': "1x10 0x60",
        'up{job="another-product"}': "1x10 0x3120",
    }
    firing_jobs = {"5m": [], "1h": ["removed", "returns"], "25h": ["returns"], "50h": ["returns"], "51h": []}
    firing = {elapsed: [f'{{job="{job}"}}' for job in jobs] for elapsed, jobs in firing_jobs.items()}
    _test_rules(tmp_path, series, 'count by (job) (ALERTS{alertname="P2pflNoLeader", alertstate="firing"})', firing)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_alerts_about_studies_fire_once_for_a_cluster_and_resolve(tmp_path):
    series = {
        'p2pfl_decision_due{job="c", site="a", study="s", subject="amendment"}': "1x10 stale",
        'p2pfl_study_paused_itself{job="c", study="s"}': "_x20 1x10 stale",
        'p2pfl_study_ended{job="c", instance="a", study="s", outcome="finished"}': "_x40 1x60 stale",
        'p2pfl_study_ended{job="c", instance="b", study="s", outcome="finished"}': "_x41 1x60 stale",
        'p2pfl_study_ended{job="c", study="t", outcome="failed"}': "_x110 1x60 stale",
        'p2pfl_study_ended{job="c", study="u", outcome="stopped"}': "1x60 stale",
    }
    names = {"5m": "DecisionDue", "25m": "StudyPaused", "50m": "StudyFinished", "2h": "StudyFailed"}
    firing = {elapsed: [f'{{alertname="P2pfl{name}"}}'] for elapsed, name in names.items()}
    firing |= {elapsed: [] for elapsed in ("15m", "35m", "105m", "3h")}
    _test_rules(tmp_path, series, 'count by (alertname) (ALERTS{alertstate="firing"})', firing)


def _test_rules(folder: Path, series: dict[str, str], query: str, expected: dict[str, list[str]]) -> None:
    """Check with promtool which labels a query has at each time. The series have one sample per minute."""
    checks = [
        {"expr": query, "eval_time": elapsed, "exp_samples": [{"labels": each, "value": 1} for each in labels]}
        for elapsed, labels in expected.items()
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    path = folder / "test.yml"
    path.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test]}))

    result = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr


async def _check_dashboard(prometheus: Prometheus) -> None:
    """Check that every panel's query returns data for a healthy cluster."""
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$job", "healthy")
            assert (await prometheus.call_api("query", query=query))["result"], f"{panel['title']}: {query}"
