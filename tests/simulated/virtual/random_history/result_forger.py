"""A leader that forges one result in the middle of a random history."""

import asyncio
from random import Random

from msgspec.structs import replace

from appliance.cluster.raft.messages import Entry
from appliance.common.ids import NodeName
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from tests.simulated.virtual.byzantine import Adversary, encode_entry, unprotected_fields
from tests.simulated.virtual.cluster import CHECK_INTERVAL_S, Cluster
from tests.simulated.virtual.forgery import change_field

UNKNOWN_DIGEST = "sha256:" + "0" * 64
REPLACED_WITHIN_S = 120.0


class ResultForger:
    """Takes over each leader until one has appended a forged model or masked sum, which must never be committed.

    The entry names a file that no node has, or differs in a field that docs/reference/security.md does not list as
    unprotected. The node is honest again once it has lost its leadership.
    """

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster = cluster
        self._random = random
        self._is_active = True
        self._has_forged = False
        self._task = cluster.loop.create_task(self._take_over_leaders())

    def stop(self) -> None:
        """Forge nothing from here on."""
        self._is_active = False

    async def wait_until_replaced(self) -> None:
        """Check that a leader that has forged an entry loses its leadership."""
        await self._cluster.until(self._task.done, REPLACED_WITHIN_S)
        self._task.result()

    async def _take_over_leaders(self) -> None:
        while self._is_active and not self._has_forged:
            if self._cluster.leader is not None:
                await self._control(self._cluster.leader)
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _control(self, leader: NodeName) -> None:
        raft = self._cluster[leader]._services.consensus._raft
        if raft._leader_state is None:  # the node's core has yet to learn that it has stepped down
            return
        validate = raft._validate
        adversary = Adversary(self._cluster, leader, self._random)
        raft._validate = validate  # until it forges, the node signs only what it has verified
        adversary.intercept(lambda value: self._tamper(adversary, value))

        def is_leading() -> bool:
            return self._cluster.up.get(leader) is adversary.node and raft._leader_state is adversary.leadership

        while is_leading() and (self._is_active or adversary.forged):  # noqa: ASYNC110 - no event signals it
            await asyncio.sleep(CHECK_INTERVAL_S)
        raft._validate = validate

    def _tamper(self, adversary: Adversary, value: object) -> list[GlobalModel | MaskedSum] | None:
        if not self._is_active or not isinstance(value, GlobalModel | MaskedSum):
            return None
        is_tolerated = adversary.raft.log.membership.max_faulty > 0
        is_rollback = isinstance(value, GlobalModel) and value.rolled_back_to is not None
        if is_rollback or not is_tolerated:
            return None

        forged = self._forge(adversary, value)
        if forged is None:
            return None
        self._has_forged = True
        adversary.raft._validate = lambda _: None
        kind, data = encode_entry(forged)
        entry = Entry(adversary.raft.log.last_index + 1, adversary.leadership._term, kind, data)
        self._cluster.invariants.commits.forgeries.append(entry)
        self._cluster.note(f"=== {adversary.name} forges {forged}")
        return [forged]

    def _forge(self, adversary: Adversary, result: GlobalModel | MaskedSum) -> GlobalModel | MaskedSum | None:
        if self._random.random() < 1 / 3:
            return replace(result, digest=UNKNOWN_DIGEST)

        studies = adversary.node._core.studies.by_name
        unprotected = unprotected_fields(studies[result.study].study.privacy.exchange)
        kind = "GlobalModel" if isinstance(result, GlobalModel) else "MaskedSum"
        fields = [name for name in result.__struct_fields__ if f"{kind}.{name}" not in unprotected]
        strings = [*self._cluster.configs, *studies, *sorted(adversary.node._core.stored)]
        try:
            return change_field(result, self._random.choice(fields), self._random, strings)
        except ValueError:  # the struct itself rejects the value
            return None
