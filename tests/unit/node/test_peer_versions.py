"""Something new waits for the member with the oldest version, and whoever asks for it is told which one that is."""

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, cast

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.settings import Privacy
from appliance.common.study import InitialModel, Study
from appliance.node.monitoring import peer_reports
from appliance.node.monitoring.peer_reports import PeerReports, PeerVersions
from appliance.protocol import versioning
from appliance.protocol.messages import NodeReport
from appliance.protocol.requests import StartStudy

NOW = datetime(2026, 5, 4, 12, tzinfo=UTC)
NEWEST = 3
KEY = "privacy.epsilon = 1.0"
STUDY = Study("s", privacy=Privacy(epsilon=1.0))


def cluster(told: dict[NodeName, int], *silent: NodeName, committed: int = 1) -> PeerVersions:
    """Return what this node knows of its peers: what some have told, and nothing of others."""
    conditions = PeerReports()
    for peer, number in told.items():
        conditions.on_report(peer, NodeReport("c", f"0.{number}.0", at=0.0, certificate_ends=0.0), NOW)
    core, mesh = (
        SimpleNamespace(studies=SimpleNamespace(protocol=committed)),
        SimpleNamespace(peers={*told, *silent}, protocols=told),
    )
    return PeerVersions(cast(Any, core), cast(Any, mesh), conditions)


@pytest.fixture(autouse=True)
def _of_the_future(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_reports, "PROTOCOL_VERSION", NEWEST)
    monkeypatch.setitem(versioning.FEATURE_VERSIONS, KEY, 2)


@pytest.mark.parametrize(
    ("found", "sentence"),
    [
        (cluster({"b": 1, "c": 2}), f"b runs 0.1.0, which doesn't know {KEY}: upgrade it first"),
        (cluster({"b": 1, "c": 1, "d": 3}), f"b and c run versions that don't know {KEY}: upgrade them first"),
        (
            cluster({"c": 2}, "b"),
            f"{KEY} is new, and this node has not heard yet which version runs on b: start p2pfl-node there, or try "
            "again in a minute",
        ),
    ],
)
def test_who_is_too_old_is_named(found: PeerVersions, sentence: str) -> None:
    for asked in (STUDY, StartStudy(STUDY, InitialModel("sha256:" + "0" * 64))):
        with pytest.raises(OperatorError) as refused:
            found.check(asked)
        assert str(refused.value) == sentence
    found.check(Study("s"))


@pytest.mark.parametrize("told", [1, 2, NEWEST])
def test_only_the_committed_protocol_allows_a_new_key(told: int) -> None:
    with pytest.raises(OperatorError, match="upgrade it first" if told == 1 else "member finalize"):
        cluster({"b": told}).check(STUDY)
    cluster({"b": told}, "silent", committed=2).check(STUDY)
