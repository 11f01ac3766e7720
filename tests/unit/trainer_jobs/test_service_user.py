"""``check`` as root in the packages' state directory."""

from types import SimpleNamespace

import pytest

from appliance.common.errors import OperatorError
from appliance.site.client import INSTALLED_STATE_DIR
from appliance.trainer_jobs.service_user import run_as_node


def test_missing_service_user_is_named_and_nothing_runs_as_root(monkeypatch):
    monkeypatch.setattr("appliance.trainer_jobs.service_user.NODE_USER", "p2pfl-no-such-user")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    with pytest.raises(OperatorError, match="p2pfl-no-such-user"):
        run_as_node(SimpleNamespace(state=INSTALLED_STATE_DIR), pytest.fail)
