"""``study amend --withdraw`` prints the rollback that discards an amendment's rounds."""

from types import SimpleNamespace
from unittest import mock

import pytest

from appliance.cli.study import amend
from appliance.node.status.amendment_views import revision_views
from appliance.protocol.operator_requests import SetAmendment
from tests.unit.federation.studies.amended_run import NEW_CODE, Run


@pytest.mark.parametrize("has_round_ended", [False, True])
def test_rollback_is_printed_for_a_round_that_ends_during_the_withdrawal(capsys, has_round_ended):
    run = Run()
    run.train(None, None)
    amended = run.amend(task=NEW_CODE)
    assert not run.submit("a", SetAmendment("s", amended.digest, "apply"))

    def read_details(name):
        view = SimpleNamespace(name=name)
        return SimpleNamespace(view=view, study=run.state.study, amended=None, revisions=revision_views(run.state))

    def submit_request(request):
        if has_round_ended:
            run.train(None)
        assert not run.submit("a", request)

    amend._withdraw(mock.Mock(study=read_details, submit_request=submit_request), read_details("s"))
    assert ("model rollback 3 --study s" in capsys.readouterr().out) == has_round_ended
