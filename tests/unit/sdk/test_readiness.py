"""What an operator is told of the dry run after an approval."""

from types import SimpleNamespace

from appliance.sdk import readiness
from appliance.sdk.views.status import ReadinessView


def test_failure_whose_remedy_is_in_the_configuration_gives_one_warning_with_the_reload(monkeypatch):
    monkeypatch.setattr(readiness, "SETTLE_S", 0.0)
    view = ReadinessView(state="failed", reason="map the column age in node.toml")
    status = SimpleNamespace(readiness={"risk": view})

    report = readiness.await_readiness(SimpleNamespace(status=lambda _: status), "risk")

    [warning] = report.warnings
    assert view.reason in warning
    assert "p2pfl-node reload" in warning
