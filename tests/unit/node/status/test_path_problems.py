"""``status`` shows the known cause of a failed connection, and membership faults with their remedies."""

import pytest
from msgspec.structs import replace

from appliance.common.fault_registry import Fault
from appliance.common.problems import faults
from appliance.common.problems.connections import CAUSES
from appliance.common.routes import Failure, Route
from appliance.node.status.diagnostics import diagnose
from tests.end_to_end.browser.scenes import healthy, missing


def _with_reason(status, peers, cause):
    network = replace(status.network, routes=dict.fromkeys(peers, Route("none", failure=Failure("it fails", cause))))
    return diagnose(replace(status, peers=status.peers | dict.fromkeys(peers, "down"), network=network))


@pytest.mark.parametrize("cause", ["issuer", "proxy-credentials", "mtu", "crl"])
def test_cause_is_shown_without_quorum_and_nobody_is_told_to_start_a_node(cause):
    status = replace(healthy(), leader=None)
    first, *others = _with_reason(status, status.peers, cause).problems
    assert (first.kind, first.command) == ("no-majority", "")
    assert [(each.kind, each.node) for each in others] == [(CAUSES[cause].kind, peer) for peer in status.peers]


@pytest.mark.parametrize(
    ("reason", "kinds"),
    [("crl", ["path-crl", "site-down"]), ("proxy-gateway", ["site-stopped"])],
)
def test_peer_that_answers_is_not_called_stopped(reason, kinds):
    assert [each.kind for each in _with_reason(missing("stopped"), ["node4"], reason).problems] == kinds


@pytest.mark.parametrize(
    ("fault", "command"),
    [
        (Fault(faults.RESTORED), "check"),
        (Fault(faults.RESTORE_LIMIT_OWN_ANCHOR, node="node0", limit=8), "create --replace"),
        (Fault(faults.NO_CONSENSUS_KEY), "--new-key"),
        (Fault(faults.MIGRATION_WAITS, step="guard"), "guard"),
        (Fault(faults.MIGRATION_OTHER_FILE, nodes="node1"), "list"),
        (Fault(faults.CHANGE_BLOCKED, reason="too few are up"), "list"),
    ],
)
def test_membership_fault_has_description_advice_and_command(fault, command):
    [problem] = healthy(faults=[fault]).problems
    assert command in problem.command
    assert "p2pfl-node" not in problem.what + problem.todo
    assert problem.todo
