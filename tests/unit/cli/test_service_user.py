"""``check`` as root in the packages' state directory."""

from types import SimpleNamespace

import pytest

from appliance.cli.shared.service_user import run_as_service
from appliance.common.errors import OperatorError
from appliance.site.client import INSTALLED


def test_missing_service_user_is_named_and_nothing_runs_as_root(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    with pytest.raises(OperatorError, match="p2pfl-no-such-user"):
        run_as_service("p2pfl-no-such-user", SimpleNamespace(state=INSTALLED), pytest.fail, str)
