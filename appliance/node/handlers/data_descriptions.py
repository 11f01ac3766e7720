"""Collects the members' descriptions of their datasets when a user asks for them, and answers the peers' requests.

No node keeps a peer's description. A withdrawal or a member's removal therefore needs no message, and an idle cluster
sends nothing.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName, RequestId
from appliance.common.log_throttle import Throttle
from appliance.consent.publications import Published
from appliance.federation.runtime.handler import Context, Handler
from appliance.protocol.data_descriptions import (
    DescriptionsReply,
    DescriptionsRequest,
    decode_descriptions,
    encode_descriptions,
)
from appliance.sdk.views.datasets import SiteDatasets

RETRY_INTERVAL_S = 4.0
MAX_ATTEMPTS = 3
MIN_QUERY_INTERVAL_S = 1.0
"""Every open console can cause a query, and must not be able to use up this node's rate limit at its peers."""
MIN_REPLY_INTERVAL_S = 0.5


@dataclass(slots=True)
class _Query:
    """One request to all live members, whose answers all concurrent callers share."""

    id: RequestId
    waiting: set[NodeName] = field(default_factory=set)
    answers: dict[NodeName, SiteDatasets] = field(default_factory=dict)
    done: asyncio.Event = field(default_factory=asyncio.Event)


class DescriptionHandler(Handler):
    """Runs on the event loop.

    Attributes:
        read_published: reads this site's descriptions from the disk. Raises OperatorError.
    """

    def __init__(self, context: Context, random: Callable[[int], bytes]) -> None:
        super().__init__(context)
        self._random = random
        self._query: _Query | None = None
        self._next_query_at = -math.inf
        self._reply_throttle = Throttle(MIN_REPLY_INTERVAL_S)
        self._replying: set[NodeName] = set()
        self.read_published: Callable[[], Published] = Published

    async def collect(self) -> list[SiteDatasets]:
        """Return what each member publishes, sorted by site. Raises OperatorError if this site can't tell its own."""
        node = self._core.node
        own = await self._executor.to_thread(self.read_published)
        sites = [SiteDatasets(site=node, state="known", datasets=own.datasets, withheld=own.withheld)]

        query = self._query
        if query is None or query.done.is_set():
            query = _Query(id=self._random(16))
            self._query = query
            self._executor.spawn(self._run(query))
        await query.done.wait()

        for peer in self._other_members():
            unknown = SiteDatasets(site=peer, state="unreachable")
            sites.append(query.answers.get(peer, unknown))
        return sorted(sites, key=lambda site: site.site)

    def _other_members(self) -> set[NodeName]:
        """Return the other members. The mesh's peers also include members that have just been removed."""
        return set(self._consensus.status().membership.names) - {self._core.node}

    async def _run(self, query: _Query) -> None:
        try:
            await asyncio.sleep(max(0.0, self._next_query_at - self._clock()))
            self._next_query_at = self._clock() + MIN_QUERY_INTERVAL_S
            await self._request_answers(query)
        finally:
            query.done.set()
            if self._query is query:
                self._query = None

    async def _request_answers(self, query: _Query) -> None:
        query.waiting = self._other_members()
        for _ in range(MAX_ATTEMPTS):
            query.waiting &= self._consensus.live_peers()
            if not query.waiting:
                return

            self._mesh.broadcast(DescriptionsRequest(id=query.id), to=query.waiting)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(query.done.wait(), RETRY_INTERVAL_S)

    def on_message(self, peer: NodeName, message: DescriptionsRequest | DescriptionsReply) -> None:
        if isinstance(message, DescriptionsRequest):
            self._on_request(peer, message)
        else:
            self._on_reply(peer, message)

    def _on_request(self, peer: NodeName, request: DescriptionsRequest) -> None:
        if peer not in self._other_members() or peer in self._replying:
            return
        if self._reply_throttle.allows(peer, self._clock()):
            self._replying.add(peer)
            self._executor.spawn(self._send_reply(peer, request))

    async def _send_reply(self, peer: NodeName, request: DescriptionsRequest) -> None:
        try:
            published = await self._executor.to_thread(self.read_published)
            content = encode_descriptions(published.datasets)
        except OperatorError:
            content = b""  # the error may quote node.toml, so only this site's own ``data list`` shows it
        finally:
            self._replying.discard(peer)
        self._mesh.send(peer, DescriptionsReply(id=request.id, content=content))

    def _on_reply(self, peer: NodeName, reply: DescriptionsReply) -> None:
        query = self._query
        if query is None or reply.id != query.id or peer not in query.waiting:
            return

        try:
            query.answers[peer] = SiteDatasets(site=peer, state="known", datasets=decode_descriptions(reply.content))
        except RemoteError:
            query.answers[peer] = SiteDatasets(site=peer, state="invalid")

        query.waiting.remove(peer)
        if not query.waiting:
            query.done.set()
