"""What ``test_status.py`` shares with other tests."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import msgspec

from appliance.common.ids import Monotonic
from appliance.federation.rounds.core import NodeCore
from appliance.node.status.builder import build_status, certificate_view
from appliance.node.status.peer_liveness import PeerLiveness
from appliance.sdk.views.status import NetworkView, Status
from tests.end_to_end.browser.scenes import error_fault
from tests.unit.federation.rounds.cores import START


def _at(seconds: float) -> Monotonic:
    return Monotonic(START + seconds)


def _liveness(*live: str) -> PeerLiveness:
    peers = PeerLiveness(("node1", "node2"), START)
    peers.observe(frozenset(live), START)
    return peers


def _status(core: NodeCore, peers: PeerLiveness, **changes: object) -> Status:
    end = datetime.now(UTC) + timedelta(days=30)
    identity = SimpleNamespace(
        expires_at=end, ca_expires_at=end + timedelta(days=270), lifetime_days=825, ca_lifetime_days=3650, anchor=None
    )
    status = build_status(
        core,
        peers,
        now=_at(10.0),
        started=START,
        wall_now=datetime.now(UTC),
        certificate=certificate_view(identity, datetime.now(UTC)),
        turns={"node1": 2},
        reply_keys_ready=8,
        progress=0.5,
        update=None,
        network=NetworkView({}, {}, {}),
        faults=[error_fault("training", "no data"), error_fault("state", "disk full")],
        disk=None,
    )
    return msgspec.structs.replace(status, **changes)
