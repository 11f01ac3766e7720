"""``PeerVersions``: a new feature is rejected until the cluster is upgraded, and the error names outdated members."""

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, cast

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.node.status import peer_reports
from appliance.node.status.peer_reports import PeerReports, PeerVersions
from appliance.protocol import versioning
from appliance.protocol.messages import NodeReport
from appliance.protocol.operator_requests import StartStudy
from appliance.protocol.settings import Privacy
from appliance.protocol.study import InitialModel, Study

NOW = datetime(2026, 5, 4, 12, tzinfo=UTC)
NEWEST = 3
KEY = "privacy.epsilon = 1.0"
STUDY = Study("s", privacy=Privacy(epsilon=1.0))


def cluster(protocols: dict[NodeName, int], *silent: NodeName, committed: int = 1) -> PeerVersions:
    """Return a ``PeerVersions`` whose peers have reported these protocol versions, except the ``silent`` ones."""
    reports = PeerReports()
    for peer, number in protocols.items():
        reports.on_report(peer, NodeReport("c", f"0.{number}.0", at=0.0, certificate_ends=0.0), NOW)
    core, mesh = (
        SimpleNamespace(studies=SimpleNamespace(protocol=committed)),
        SimpleNamespace(peers={*protocols, *silent}, streams=SimpleNamespace(protocols=protocols)),
    )
    return PeerVersions(cast(Any, core), cast(Any, mesh), reports)


@pytest.fixture(autouse=True)
def _future_protocol(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_reports, "PROTOCOL_VERSION", NEWEST)
    monkeypatch.setitem(versioning.FEATURE_VERSIONS, KEY, 2)


@pytest.mark.parametrize(
    ("versions", "pattern"),
    [
        (cluster({"b": 1, "c": 2}), rf"^b runs 0\.1\.0, .* {KEY}: upgrade it"),
        (cluster({"b": 1, "c": 1, "d": 3}), rf"^b and c run .* {KEY}: upgrade them"),
        (cluster({"c": 2}, "b"), rf"^{KEY} .* version of b .*not known"),
    ],
)
def test_error_names_outdated_peers(versions: PeerVersions, pattern: str) -> None:
    for request in (STUDY, StartStudy(STUDY, InitialModel("sha256:" + "0" * 64))):
        with pytest.raises(OperatorError, match=pattern):
            versions.check(request)
    versions.check(Study("s"))


@pytest.mark.parametrize("protocol", [1, 2, NEWEST])
def test_new_feature_requires_committed_protocol_version(protocol: int) -> None:
    with pytest.raises(OperatorError, match="upgrade it first" if protocol == 1 else "member finalize"):
        cluster({"b": protocol}).check(STUDY)
    cluster({"b": protocol}, "silent", committed=2).check(STUDY)
