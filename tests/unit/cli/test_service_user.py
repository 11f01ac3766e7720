"""``check`` as root in the packages' state directory."""

from types import SimpleNamespace

from appliance.cli.check.command import _run_as_service
from appliance.site.client import INSTALLED


def test_check_runs_without_the_packages_users(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert _run_as_service("p2pfl-no-such-user", SimpleNamespace(state=INSTALLED), lambda: "checked") == "checked"
