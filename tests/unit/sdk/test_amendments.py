"""Withdrawing an amendment through a node."""

from types import SimpleNamespace
from unittest import mock

import pytest

from appliance.common.errors import ROUND_IS_OPEN, OperatorError
from appliance.protocol.study import Study
from appliance.sdk.amendments import withdraw

DETAILS = SimpleNamespace(amended=None, study=Study("s"))


def test_withdrawal_is_repeated_while_a_round_is_ending():
    api = mock.Mock()
    api.submit_request.side_effect = [OperatorError("ending", kind=ROUND_IS_OPEN), None]
    withdraw(api, DETAILS)
    assert api.submit_request.call_count == 2


def test_rejected_withdrawal_is_not_repeated():
    api = mock.Mock()
    api.submit_request.side_effect = [OperatorError("no amendment"), None]
    with pytest.raises(OperatorError):
        withdraw(api, DETAILS)
