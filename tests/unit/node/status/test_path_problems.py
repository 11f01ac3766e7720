"""``status`` shows the known cause of a failed connection, and membership faults with their remedies."""

import pytest
from msgspec.structs import replace

from appliance.common import connection_failures as causes
from appliance.node.status.diagnostics import diagnose
from tests.end_to_end.browser.scenes import healthy, missing


def _with_reason(status, peers, reason):
    network = replace(status.network, ways=dict.fromkeys(peers, reason))
    return diagnose(replace(status, peers=status.peers | dict.fromkeys(peers, "down"), network=network))


@pytest.mark.parametrize(
    "cause", [causes.FOREIGN_ISSUER, causes.PROXY_CREDENTIALS, causes.BLACK_HOLE, causes.CRL_EXPIRED]
)
def test_cause_is_shown_without_quorum_and_nobody_is_told_to_start_a_node(cause):
    status = replace(healthy(), leader=None)
    first, *others = _with_reason(status, status.peers, cause.text).problems
    assert (first.kind, first.command) == ("no-majority", "")
    assert [(each.kind, each.node) for each in others] == [(f"path-{cause.kind}", peer) for peer in status.peers]


@pytest.mark.parametrize(
    ("reason", "kinds"),
    [(causes.CRL_EXPIRED.text, ["path-crl", "site-down"]), (causes.PROXY_GATEWAY.text, ["site-stopped"])],
)
def test_peer_that_answers_is_not_called_stopped(reason, kinds):
    assert [each.kind for each in _with_reason(missing("stopped"), ["node4"], reason).problems] == kinds


@pytest.mark.parametrize(
    ("fault", "command"),
    [
        (
            "restore: it was restored. That needs a leader; if there is none, see p2pfl-node member recover --help",
            "recover",
        ),
        ("trust anchor: it differs; a majority can replace it: p2pfl-node member add --replace FILE", "--replace FILE"),
        ("trust anchor: this node lacks the key: p2pfl-node member update --new-key", "--new-key"),
        ("migration: the move to own trust anchors waits for: p2pfl-node member guard", "guard"),
        ("migration: node1 joined with another cluster file; compare the fingerprints", "list"),
        ("membership: a requested membership change can't take effect: too few are up", "list"),
    ],
)
def test_membership_fault_has_description_advice_and_command(fault, command):
    [problem] = diagnose(replace(healthy(), faults=[fault])).problems
    assert command in problem.command
    assert "p2pfl-node" not in problem.what + problem.todo
    assert problem.todo
