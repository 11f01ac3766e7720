"""Nodes that act as release 0.8: they train under an earlier protocol, and don't sign the upgrade.

Their rounds follow today's code. The real release runs in tests/end_to_end/stories/test_upgrade.py.
"""

import contextlib
from unittest import mock

import msgspec

from appliance.cluster.mesh.peer_streams import PeerStreams
from appliance.cluster.mesh.stream import Hello
from appliance.federation.studies.state_machine import Studies
from appliance.federation.validation import requests
from appliance.node.handlers import operator_requests, protocol_upgrade
from appliance.protocol.versioning import PREVIOUS_VERSION, PROTOCOL_VERSION, RESTORE_RULES_VERSION
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.node_process import current_process


class EarlierRelease:
    """A context in which every node runs the earlier release, until ``install`` upgrades it.

    Args:
        protocol: the protocol with which the cluster is founded.
    """

    def __init__(self, protocol=PREVIOUS_VERSION):
        self.protocol = protocol
        self.upgraded = set()
        self._founding = contextlib.ExitStack()
        self._patches = contextlib.ExitStack()

    def _is_behind(self):
        process = current_process.get()
        return not self.upgraded if process is None else process.name not in self.upgraded

    def __enter__(self):
        hello_payload = PeerStreams.hello_payload
        on_message = protocol_upgrade.ProtocolUpgradeHandler.on_message

        def awaits_upgrade(studies):
            return studies.protocol < (self.protocol if self._is_behind() else PROTOCOL_VERSION)

        def own_hello(streams, slot):
            hello = msgspec.msgpack.decode(hello_payload(streams, slot), type=Hello)
            if self._is_behind():
                hello = msgspec.structs.replace(hello, protocol=PREVIOUS_VERSION)
            return msgspec.msgpack.encode(hello)

        def on_upgrade_message(handler, peer, message):
            if not self._is_behind():
                on_message(handler, peer, message)

        if self.protocol < RESTORE_RULES_VERSION:  # a request to start a study did not list the members
            self._founding.enter_context(mock.patch.object(operator_requests, "replace", without_members))
        for module in (protocol_upgrade, requests):
            self._founding.enter_context(mock.patch.object(module, "PROTOCOL_VERSION", self.protocol))
        for owner, name, replacement in (
            (Studies, "awaits_upgrade", property(awaits_upgrade)),
            (PeerStreams, "hello_payload", own_hello),
            (protocol_upgrade.ProtocolUpgradeHandler, "on_message", on_upgrade_message),
        ):
            self._patches.enter_context(mock.patch.object(owner, name, replacement))
        return self

    def __exit__(self, *_):
        self._founding.close()
        self._patches.close()

    async def install(self, cluster, *names):
        """Restart these nodes with this release."""
        for name in names:
            if name in cluster.processes:
                await cluster.stop(name)
        self._founding.close()
        self.upgraded.update(names)
        cluster.start(*names)
        await cluster.until(lambda: cluster.up.keys() >= set(names))

    async def upgrade(self, cluster):
        """Install this release on all running nodes, and wait until they have committed its protocol."""
        await self.install(cluster, *sorted(cluster.processes.keys() - self.upgraded))
        await cluster.until(lambda: protocols(cluster) == {PROTOCOL_VERSION})


def without_members(change, *, members=None, **changes):
    return msgspec.structs.replace(change, **changes)


def protocols(cluster):
    return {node._core.studies.protocol for node in cluster.up.values()}


@contextlib.asynccontextmanager
async def running_earlier(folder, protocol=PREVIOUS_VERSION, **settings):
    """Like ``running``, with the earlier release. Yield the cluster and its ``EarlierRelease``."""
    with EarlierRelease(protocol) as release:
        async with running(folder, **settings) as cluster:
            yield cluster, release
