"""Fuzzer for a Byzantine leader in a cluster of full nodes. In each history the leader appends one forged entry.

It mutates a field of a valid entry, replays an earlier entry, executes a request before the request is in the log, or
proposes a well-formed entry that no site requested. The other nodes must replace the leader and continue without that
entry, unless docs/reference/security.md lists the forgery as unprotected.

``python -m tests.simulated.virtual.byzantine --histories N --seed S`` runs N histories, starting with seed S.
"""

import contextlib
import functools
import re
from pathlib import Path
from random import Random
from unittest import mock

import msgspec
from msgspec.structs import replace

from appliance.cluster.raft.membership import Membership, decode_membership, encode_membership
from appliance.cluster.raft.messages import Entry
from appliance.common.errors import RemoteError
from appliance.federation.studies.rollback_reasons import OPERATOR_ROLLBACK_REASON
from appliance.node.handlers.protocol_upgrade import ProtocolUpgradeHandler
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.operator_requests import (
    AddMember,
    AuthorizeRollback,
    Finalize,
    ProtocolUpgrade,
    RemoveMember,
    RollBack,
    SetStudyState,
    SignedRequest,
    decode_site_request,
)
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.versioning import PROTOCOL_VERSION
from tests.simulated.virtual.byzantine_anchors import ANCHOR_ATTACKS, forge_anchor_entry
from tests.simulated.virtual.cluster import SLOW_HEARTBEATS
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.earlier_release import EarlierRelease
from tests.simulated.virtual.forgery import change_field
from tests.simulated.virtual.histories import HistoryResult, main, play
from tests.simulated.virtual.operators import start, submit_in_background, submit_request, toy_study

MODULE = "tests.simulated.virtual.byzantine"
UNUSED_ADDRESS = "127.0.0.1 26998 26999"
FIELDS = [
    (kind, name)
    for kind in (GlobalModel, MaskedSum, SignedRequest, Membership, ProtocolUpgrade)
    for name in kind.__struct_fields__
]
UNREQUESTED = ("demote", "voter", "learner", "remove", "move", "restate", "no-op", "rollback", "model", "upgrade")
ATTACKS = [
    *(("change", *field) for field in FIELDS),
    *(("change rollback", GlobalModel, name) for name in GlobalModel.__struct_fields__),
    *(("unrequested", None, name) for name in UNREQUESTED),
    *(("replay", kind, "") for kind in (GlobalModel, MaskedSum, SignedRequest, Membership, ProtocolUpgrade)),
    *(("reorder", kind, "") for kind in (AddMember, RemoveMember, AuthorizeRollback)),
    *(("anchors", None, name) for name in ANCHOR_ATTACKS),
]
"""Seed s runs ``ATTACKS[s % len(ATTACKS)]``."""


def unprotected_fields(exchange):
    """Return the fields that docs/reference/security.md lists as unprotected for this exchange or for both."""
    page = (Path(__file__).parents[3] / "docs/reference/security.md").read_text()
    rows = re.findall(rf"^\| (?:both|`{exchange}`) \|(.*)$", page, re.MULTILINE)
    return set(re.findall(r"`(\w+\.\w+)`", "".join(rows)))


def decode_entry(entry):
    if entry.kind in ("data", "members"):
        return decode_entry_payload(entry.data) if entry.kind == "data" else decode_membership(entry)
    return None


def encode_entry(value):
    if isinstance(value, Membership):
        return "members", encode_membership(value)
    return "data", msgspec.msgpack.encode(value)


def _ignoring_remote_errors(function):
    def call():
        with contextlib.suppress(RemoteError):
            function()

    return call


class Adversary:
    """Controls the leader and disables its entry validator. ``forged`` is the forged entry, once appended."""

    def __init__(self, cluster, leader, random):
        self.cluster, self.name, self.random = cluster, leader, random
        self.node = cluster[leader]
        self.driver = self.node._services.consensus
        self.raft = self.driver._raft
        self.raft._validate = lambda _: None
        # A forged address would crash the leader's own node; the other nodes reject the message.
        vars(self.driver)["_update_members"] = _ignoring_remote_errors(self.driver._update_members)
        self.leadership = self.raft._leader_state
        self._append = self.leadership.append
        self.forged = None

    def forge(self, kind, data):
        self._append(kind, data)
        self.forged = self.raft.log.entries(self.raft.log.last_index, self.raft.log.last_index)[0]

    async def propose(self, kind, data):
        def action(_now):
            self.forge(kind, data)
            self.leadership._cast_own_prepare()

        await self.driver._call(action)

    async def propose_valid(self, value):
        """Propose an entry that is not the forgery, and return its index."""
        await self.propose(*encode_entry(value))
        entry, self.forged = self.forged, None
        return entry.index

    def intercept(self, tamper):
        """Pass each entry to ``tamper`` until it returns replacement entries. The first of them is the forgery."""

        def append(kind, data):
            replacements = None if self.forged else tamper(decode_entry(Entry(1, 1, kind, data)))
            if replacements is None:
                self._append(kind, data)
                return
            self.forge(*encode_entry(replacements[0]))
            for each in replacements[1:]:
                self._append(*encode_entry(each))

        vars(self.leadership)["append"] = append

    def change(self, kind, name, *, is_rollback):
        def tamper(value):
            if not isinstance(value, kind) or (getattr(value, "rolled_back_to", None) is not None) != is_rollback:
                return None
            strings = [*self.cluster.configs, "node9", "toy", "other", UNUSED_ADDRESS, *sorted(self.node._core.stored)]
            return [change_field(value, name, self.random, strings)]

        self.intercept(tamper)

    def reorder(self, kind):
        def tamper(value):
            change = decode_site_request(value).change if isinstance(value, SignedRequest) else None
            if not isinstance(change, kind):
                return None
            members = self.raft.log.membership
            if isinstance(change, AuthorizeRollback):
                return [self.rollback(change.version, change.request), value]
            is_added = isinstance(change, AddMember)
            return [
                members.with_learner(change.node, UNUSED_ADDRESS) if is_added else members.without(change.node),
                value,
            ]

        self.intercept(tamper)

    def replay(self, kind):
        log = self.raft.log
        earlier = [
            each
            for each in map(decode_entry, log.entries(log.compacted_index + 1, log.commit))
            if isinstance(each, kind)
        ]
        value = self.random.choice(earlier)
        if kind in (GlobalModel, MaskedSum) and self.random.random() < 0.5:
            value = replace(value, round=self.node._core.studies.next_round)
        return encode_entry(value)

    def next_model(self, **changes):
        core = self.node._core
        head = core.lineage.head
        fields = head.study, head.version + 1, core.studies.next_round, core.term, self.name, head.digest, head.digest
        inherited = {"task": head.task, "classes": head.classes, "study_digest": head.study_digest}
        return replace(GlobalModel(*fields, head.members, 0, 0, 0.0, **inherited), **changes)

    def rollback(self, version, request):
        digest, because = (
            self.node._core.lineage.get(version).digest,
            OPERATOR_ROLLBACK_REASON if request else "it got worse",
        )
        return self.next_model(digest=digest, rolled_back_to=version, request=request, because=because)

    def unrequested(self, name):
        members = self.raft.log.membership
        other = self.random.choice(sorted(members.voters.keys() - {self.name}))
        if name == "no-op":
            return "no-op", encode_membership(Membership({self.name: members.address(self.name)}, {}, True))
        builders = {
            "demote": lambda: members.without(other).with_learner(other, members.address(other)),
            "voter": lambda: members.with_learner("node9", UNUSED_ADDRESS).with_promoted("node9"),
            "learner": lambda: members.with_learner("node9", UNUSED_ADDRESS),
            "remove": lambda: members.without(other),
            "move": lambda: replace(members, voters={**members.voters, other: UNUSED_ADDRESS}),
            "restate": lambda: members,
            "rollback": lambda: self.rollback(1, self.random.choice([None, self.random.randbytes(16)])),
            "model": lambda: self.next_model(digest=self.node._core.lineage.get(1).digest),
            "upgrade": lambda: ProtocolUpgrade(PROTOCOL_VERSION, {}),
        }
        return encode_entry(builders[name]())


def _request_for(attack, random, other):
    """Return an operator request that gives the leader a valid entry to tamper with, if the attack needs one."""
    method, kind, _ = attack
    addition = AddMember("node9", "127.0.0.1", 26998, 26999)
    if method == "change rollback" or kind is AuthorizeRollback:
        return RollBack(1)
    if kind is SignedRequest:
        return random.choice([SetStudyState("toy", "pause"), addition, RemoveMember(other)])
    if kind is Membership:
        return random.choice([addition, RemoveMember(other)])
    return {ProtocolUpgrade: Finalize(), AddMember: addition, RemoveMember: RemoveMember(other)}.get(kind)


def _draw_settings(attack, random):
    _, kind, name = attack
    exchange = "sum" if kind is MaskedSum or name == "is_better" else random.choice(["sum", "sum", "sealed"])
    privacy = Privacy(exchange, trusted_sites=exchange == "sealed")
    if exchange == "sum" and random.random() < (0.8 if name in ("is_better", "reports") else 0.5):
        privacy = replace(privacy, site_metrics="shared")
    return {
        "nodes": random.choice([4, 4, 5]),
        "privacy": privacy,
        "consensus": SLOW_HEARTBEATS,
        "rounds": Rounds(interval_s=0.0, deadline_s=60.0),
    }


async def _run_history(attack, exchange, random, cluster):
    method, kind, name = attack
    if method == "anchors" and name != "migrate":
        Consortium(cluster).found()

    attacks_upgrade = name == "upgrade" or (kind is ProtocolUpgrade and method == "change")
    if not attacks_upgrade:
        cluster.start()
        await cluster.wait_for_round(2)
        return await _attack(attack, exchange, random, cluster)

    with EarlierRelease() as release:
        cluster.start()
        await cluster.wait_for_round(2)
        with mock.patch.object(ProtocolUpgradeHandler, "advance"):  # the upgrade waits for ``Finalize``
            await release.install(cluster, *cluster.configs)
            await cluster.run(5)
            return await _attack(attack, exchange, random, cluster)


async def _attack(attack, exchange, random, cluster):
    method, kind, name = attack
    if name == "study":
        await start(cluster, "node0", toy_study("other"))
    leader = await cluster.wait_for_leader()
    other = random.choice(sorted(cluster.configs.keys() - {leader}))
    vars(cluster.invariants)["_check_content"] = lambda *_: None  # it would flag unprotected forgeries
    adversary = Adversary(cluster, leader, random)
    if method in ("unrequested", "replay"):
        await adversary.propose(*(adversary.replay(kind) if kind else adversary.unrequested(name)))
    elif method == "anchors":
        await adversary.propose(*encode_entry(await forge_anchor_entry(name, adversary, other)))
    elif method == "reorder":
        adversary.reorder(kind)
    else:
        adversary.change(kind, name, is_rollback=method == "change rollback")
    if not adversary.forged and (request := _request_for(attack, random, other)):
        submit_in_background(cluster, "request", submit_request(cluster, other, request))
    await cluster.until(lambda: adversary.forged, within_s=30)
    forged = adversary.forged
    logs = [node._services.consensus._raft.log for each, node in cluster.up.items() if each not in (leader, other)]
    await cluster.until(lambda: all(log.commit >= forged.index for log in logs), within_s=60)
    label = f"{kind.__name__}.{name}" if method.startswith("change") else ""
    if all(list(log.entries(forged.index, forged.index)) != [forged] for log in logs):
        return "rejected"
    # A rollback has no updates, so it does not depend on the exchange.
    assert label in unprotected_fields(exchange if method == "change" else "both"), f"committed: {decode_entry(forged)}"
    return f"unprotected: {label}"


def run_history(seed):
    random, attack = Random(f"byzantine {seed}"), ATTACKS[seed % len(ATTACKS)]
    settings = _draw_settings(attack, random)
    scenario = functools.partial(_run_history, attack, settings["privacy"].exchange, random)
    return play(HistoryResult(MODULE, seed, f"{attack}\n{settings}"), scenario, seed=seed, start=False, **settings)


if __name__ == "__main__":
    main(MODULE, __doc__, run_history, len(ATTACKS))
