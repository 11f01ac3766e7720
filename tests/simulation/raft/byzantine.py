"""Byzantine fault simulation: correct nodes must never commit conflicting entries, and must keep making progress.

A Byzantine node is simulated by *twins*: two correct cores with the same name and key, each connected to a part of the
cluster. It therefore votes twice, and as leader sends different entries to the two parts. It also forges messages, and
stores every signature that it sees for later replay.

Replay one seed with ``python -m tests.simulation.raft.byzantine --seed N``; run many with ``--seeds N [--first N]``.
"""

import argparse
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, fields

import msgspec

from appliance.common.errors import RemoteError
from appliance.common.ids import MAX_TERM, Monotonic, NodeName, Term
from appliance.common.settings import Consensus
from appliance.raft import membership
from appliance.raft.core import Raft
from appliance.raft.follower import EntryPredicate
from appliance.raft.hash_chain import GENESIS
from appliance.raft.membership import Membership, decode_membership, encode_membership
from appliance.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    Index,
    LogPoint,
    QuorumCertificate,
    RaftMessage,
    RequestVote,
    RequestVoteReply,
    SignedVote,
    TimeoutNow,
    Vote,
    decode,
    encode,
)
from appliance.raft.quorum_certificates import encode_vote
from appliance.raft.ready import Ready, Role
from appliance.raft.snapshot import Snapshot
from tests.simulation.raft.disk import Disk
from tests.simulation.raft.invariants import Witness, require
from tests.simulation.raft.keys import VirtualKeys
from tests.simulation.raft.validation import validator
from tests.simulation.raft.world import Faults, Process, World

TWIN = "~twin"
UNREADABLE = b"unreadable"
MISSING = b"missing"
"""Marks an entry that refers to data which no node has."""
SETTINGS = Consensus(heartbeat_interval_s=0.1, election_timeout_s=0.5, period_s=5.0)
PART = 50
"""Seeds per task of the process pool."""

RECOVERY = 60.0
"""Virtual seconds (twelve leadership periods) within which the correct nodes must commit, despite ongoing attacks."""

KINDS = [
    "withhold",
    "forget",
    "usurp",
    "far terms",
    "replay",
    "bad entries",
    "double votes",
    "sign anything",
    "late proofs",
    "stand again",
    "false snapshots",
]


def is_ready(entry: Entry) -> bool:
    """Stand-in for the check that this node has the data that an entry refers to."""
    return MISSING not in entry.data


def accepts(entry: Entry) -> bool:
    """Stand-in for the ``is_well_formed`` check that a node passes to its core."""
    return UNREADABLE not in entry.data and (entry.kind != "members" or len(entry.data) > 20)


class Court(Witness):
    """Checks the invariants on the correct nodes only."""

    def __init__(self, disks: dict[NodeName, Disk], begins_with: Membership, liars: frozenset[NodeName]) -> None:
        super().__init__(disks, begins_with)
        self._liars = liars
        self._signed: dict[tuple[NodeName, Term, Index], LogPoint] = {}
        self.first_at: dict[bytes, float] = {}

    def _lies(self, node: NodeName) -> bool:
        return node.removesuffix(TWIN) in self._liars

    def on_stepped(self, node: NodeName, raft: Raft, ready: Ready, disk: Disk) -> None:
        if self._lies(node):
            return
        for change in ready.role_changes:
            if change.role is Role.LEADER:
                first = self._leaders.setdefault(change.term, node)
                require(first == node, f"election safety: {first} and {node} both lead term {change.term}")

    def on_saved(self, node: NodeName) -> None:
        if not self._lies(node):
            super().on_saved(node)

    def on_started(self, node: NodeName, raft: Raft) -> None:
        if not self._lies(node):
            super().on_started(node, raft)

    def on_sent(self, node: NodeName, to: NodeName, message: RaftMessage) -> None:
        if self._lies(node):
            return
        super().on_sent(node, to, message)
        if isinstance(message, SignedVote):
            mark = message.claim.mark
            known = self._signed.setdefault((node, mark.term, mark.index), mark)
            require(known == mark, f"{node} signs two histories for entry {mark.index} of term {mark.term}")

    def on_committed(self, node: NodeName, raft: Raft, before: Index) -> None:
        """Check state machine safety among the correct nodes, and that every committed entry is valid."""
        if self._lies(node):
            return
        for entry in raft.log.entries(max(before, raft.log.compacted_index) + 1, raft.log.commit):
            if entry.index == len(self.committed) + 1:
                self.committed.append(entry)
                self.membership = decode_membership(entry) if entry.kind == "members" else self.membership
                self._membership_upto.append(self.membership)
            require(self.committed[entry.index - 1] == entry, f"FORK: {node} differs at {entry.index}")
            require(accepts(entry), f"{node} commits an entry that no correct leader proposes")
            require(is_ready(entry), f"{node} commits an entry whose data is missing")

    def on_applied(self, node: NodeName, commit: Index, applied: Sequence[Index]) -> None:
        if not self._lies(node):
            super().on_applied(node, commit, applied)


@dataclass
class Liar:
    """The knowledge and strategy of one Byzantine node.

    Attributes:
        signatures: every signature that it has seen, by vote and signer.
        captured: other nodes' messages, for replay.
        sides: for each peer, the twins that are connected to it: one or both.
    """

    name: NodeName
    kinds: frozenset[str]
    signatures: dict[Vote, dict[NodeName, bytes]] = field(default_factory=lambda: defaultdict(dict))
    heard: list[bytes] = field(default_factory=list)
    sides: dict[NodeName, frozenset[str]] = field(default_factory=dict)


class LyingWorld(World):
    """A simulator in which the last nodes are Byzantine."""

    def __init__(self, seed: int, size: int, liars: int) -> None:
        chance = random.Random(f"liars {seed}")
        names = [f"node{i}" for i in range(size)]
        self.liars = {
            name: Liar(name, frozenset(chance.sample(KINDS, chance.randint(1, len(KINDS)))))
            for name in names[size - liars :]
        }
        self.chance = chance
        self.lies: Counter[str] = Counter()
        self.refused = 0
        self.recovered_s = 0.0
        super().__init__(seed, size, SETTINGS, spare=1, compact_after=chance.choice([4, 8, 10**6]))
        self.most_events = 3_000_000
        for name, liar in self.liars.items():
            twin = name + TWIN
            self.disks[twin] = Disk(membership.make_membership(self.names))
            self.start(twin)
            self._choose_sides(liar)
            self._lie_later(liar)

    @property
    def honest(self) -> list[NodeName]:
        return [name for name in self.names if name not in self.liars]

    def call_witness(self, begins_with: Membership) -> Witness:
        return Court(self.disks, begins_with, frozenset(self.liars))

    def make_raft(self, name: NodeName, disk: Disk, now: Monotonic, accepts: EntryPredicate = accepts) -> Raft:
        node = name.removesuffix(TWIN)
        raft = super().make_raft(node, disk, now, (lambda _: True) if node in self.liars else accepts)
        if node in self.liars:
            raft._validate = lambda _: None
        else:
            raft._validate = validator(node, lambda entry: not is_ready(entry))
        return raft

    def leader(self) -> NodeName | None:
        """Return the correct leader with the highest term."""
        leaders = [(p.raft.term, n) for n, p in self.running.items() if p.raft.role is Role.LEADER and n in self.honest]
        return max(leaders)[1] if leaders else None

    # --- twins --------------------------------------------------------------------------------------------------------

    def _choose_sides(self, liar: Liar) -> None:
        both = self.chance.choice([0.0, 0.2, 0.6])
        for name in self.names:
            one = self.chance.choice(["", TWIN])
            liar.sides[name] = frozenset({"", TWIN} if self.chance.random() < both else {one})
        self.at(self.now + self.chance.expovariate(1 / 2.0), lambda: self._choose_sides(liar))

    def _send(self, source: NodeName, target: NodeName, message: RaftMessage) -> None:
        name, twin = source.removesuffix(TWIN), TWIN if source.endswith(TWIN) else ""
        if name in self.liars:
            liar = self.liars[name]
            if twin not in liar.sides.get(target, {""}):
                return
            if (
                "withhold" in liar.kinds
                and isinstance(message, QuorumCertificate)
                and message.claim.kind in {"held", "sure"}
            ):
                self.lies["withhold"] += 1
                return  # it remains the leader, but nothing is committed
        self.witness.on_sent(source, target, message)
        self._transmit(name, target, message)

    def _transmit(self, source: NodeName, target: NodeName, message: RaftMessage) -> None:
        content = encode(message)
        self.sent += 1
        for _ in range(2 if self.random.random() < self.faults.duplication else 1):
            if self.random.random() < self.faults.loss or (source, target) in self.cuts:
                continue
            delay = self.random.uniform(0.1, 1.0) * self.faults.delay
            if self.random.random() < self.faults.late:
                delay += self.random.expovariate(1.0)
            self.at(self.now + delay, lambda: self._arrive(source, target, content))

    def _arrive(self, source: NodeName, target: NodeName, content: bytes) -> None:
        try:
            message = decode(content)
        except RemoteError:
            self.refused += 1
            return

        def take(process: Process, now: Monotonic) -> None:
            try:
                process.raft.step(source, message, now)
            except RemoteError as error:
                require(
                    source in self.liars or target in self.liars, f"{target} rejects {message} from {source}: {error}"
                )
                self.refused += 1

        if target not in self.liars:
            self._give(target, take)
            return
        liar = self.liars[target]
        self._overhear(liar, source, message, content)
        for twin in sorted(liar.sides.get(source, {""})):
            self._give(target + twin, take)

    def snapshot_of(self, source: NodeName, asks: NodeName) -> Snapshot | None:
        if source not in self.liars or "false snapshots" not in self.liars[source].kinds:
            return super().snapshot_of(source, asks)
        self.lies["false snapshots"] += 1
        found = [snapshot for name in self.honest if (snapshot := self.disks[name].snapshot) is not None]
        # The Byzantine nodes collude: all return the same snapshot.
        newest = max(found, key=lambda snapshot: snapshot.index, default=None)
        return None if newest is None else msgspec.structs.replace(newest, state=msgspec.msgpack.encode([0]))

    # --- forged messages ----------------------------------------------------------------------------------------------

    def _overhear(self, liar: Liar, source: NodeName, message: RaftMessage, content: bytes) -> None:
        if len(liar.heard) < 300:
            liar.heard.append(content)
        else:
            liar.heard[self.chance.randrange(300)] = content
        match message:
            case SignedVote():
                liar.signatures[message.claim][source] = message.signature
            case QuorumCertificate():
                liar.signatures[message.claim].update(message.signatures)
            case RequestVoteReply() if message.signature:
                for twin in ("", TWIN):
                    process = self.running.get(liar.name + twin)
                    candidacy = None if process is None else process.raft._roles.campaign
                    if (
                        candidacy is not None
                        and candidacy.request.term == message.term
                        and twin in liar.sides.get(source, {""})
                    ):
                        liar.signatures[candidacy._vote][source] = message.signature
            case RequestVote() if "double votes" in liar.kinds:
                self.lies["double votes"] += 1
                signature = self._sign(liar, message.to_vote(source))
                self._transmit(liar.name, source, RequestVoteReply(message.term, message.trial, True, signature))

    def _sign(self, liar: Liar, claim: Vote) -> bytes:
        signature = VirtualKeys(liar.name).sign(encode_vote(claim))
        liar.signatures[claim][liar.name] = signature
        return signature

    def _lie_later(self, liar: Liar) -> None:
        def lie() -> None:
            kind = self.chance.choice(sorted(liar.kinds))  # "withhold" and "forget" forge nothing
            for target in self.chance.sample(self.honest, self.chance.randint(1, len(self.honest))):
                for message in self._forge(liar, kind, target):
                    self.lies[kind] += 1
                    self._transmit(liar.name, target, message)
            self._lie_later(liar)

        self.at(self.now + self.chance.expovariate(1 / 0.1), lie)

    def _forge(self, liar: Liar, kind: str, target: NodeName) -> list[RaftMessage]:
        """Forge messages for one attack. The attacker may inspect nearly all of the target's state."""
        chance, process = self.chance, self.running.get(target)
        if process is None:
            return []
        log, term = process.raft.log, process.raft.term
        previous = chance.choice([log.commit, log.last_index, max(0, log.commit - 1)])
        mark = log.point_at(previous) or GENESIS
        key = process.raft.voters.key
        messages: list[RaftMessage]
        match kind:
            case "usurp" | "bad entries":
                # The QC has its own signature under every name, mixed with signatures of old votes.
                bad = kind == "bad entries"
                term += chance.choice([0, 0, 1] if bad else [0, 1, 1, 5])
                claim = Vote("vote", key, chance.choice([GENESIS, mark]), term, liar.name)
                own = self._sign(liar, claim)
                votes = dict.fromkeys(self.names, own)
                for old in list(liar.signatures.values())[-3:]:
                    votes |= old
                data = chance.choice([UNREADABLE, b"forged %d" % chance.randrange(100)])
                alone = encode_membership(membership.make_membership([liar.name]))
                entry = Entry(
                    previous + 1, max(1, term), *(("members", alone) if chance.random() < 0.3 else ("data", data))
                )
                append = AppendEntries(max(term, mark.term, 1), mark, key, (entry,), previous + 1)
                messages = [QuorumCertificate(claim, votes), append]
                return messages
            case "far terms":
                far = chance.choice([MAX_TERM, term + 2**20, term + 2**19, term + 1000])
                claim = Vote("vote", key, mark, far, liar.name)
                proof = process.raft._certified.prepared_qc
                messages = [
                    RequestVote(far, chance.random() < 0.5, previous, far, key, mark, proof, None),
                    RequestVoteReply(far, chance.random() < 0.5, False),
                    AppendEntriesReply(far, False, 0, 0, is_ahead=True),
                    AppendEntries(far, mark, key),
                    QuorumCertificate(claim, {liar.name: self._sign(liar, claim)}),
                    TimeoutNow(far, liar.name),
                ]
                return [chance.choice(messages)]
            case "replay":
                return [decode(each) for each in chance.sample(liar.heard, min(3, len(liar.heard)))]
            case "sign anything":
                mark = chance.choice([log.last_point, mark])
                claims = [Vote("held", key, mark), Vote("sure", key, mark)]
                return [SignedVote(claim, self._sign(liar, claim)) for claim in claims]
            case "late proofs":
                whole = []
                for claim, found in list(liar.signatures.items()):
                    self._sign(liar, claim)
                    if 2 * len(found) > len(self.names):
                        whole.append(QuorumCertificate(claim, dict(found)))
                return list(chance.sample(whole[-20:], min(2, len(whole[-20:]))))
            case "stand again":
                proofs = [QuorumCertificate(c, dict(f)) for c, f in liar.signatures.items() if len(f) > 2]
                marks = [proof for proof in proofs if proof.claim.kind in {"held", "sure"}]
                proof = chance.choice([process.raft._certified.prepared_qc, *marks[-3:]])
                shown = GENESIS if proof is None else proof.claim.mark
                trials = [each for each in proofs if each.claim.kind == "trial"]
                if not trials or chance.random() < 0.3:  # skip the pre-vote, or request one
                    trial, risen = chance.random() < 0.5, chance.choice([None, process.raft._ballot.term_qc])
                    term += chance.choice([1, 1, 2])
                    return [RequestVote(term, trial, previous, mark.term, key, shown, proof, risen)]
                risen = chance.choice(trials[-3:])
                return [RequestVote(risen.claim.term, False, previous, mark.term, key, shown, proof, risen)]
        return []


def run(seed: int, size: int, liars: int) -> LyingWorld:
    """Simulate one seed. On a violation, raise AssertionError with the command that replays it."""
    world = LyingWorld(seed, size, liars)
    try:
        _trouble(world)
        world.recovered_s = _recover(world)
    except Exception as error:
        story = "\n".join(world.trace)
        replay = f"python -m tests.simulation.raft.byzantine --size {size} --byzantine {liars} --seed {seed}"
        raise AssertionError(f"{error}\n{story}\nreplay: {replay}") from error
    return world


def _trouble(world: LyingWorld) -> None:
    chance = world.chance
    world.faults = Faults(
        loss=chance.choice([0.0, 0.02, 0.1]),
        duplication=chance.choice([0.0, 0.1]),
        late=chance.choice([0.0, 0.02, 0.1]),
        delay=chance.choice([0.002, 0.05, 0.2]),
        disk=chance.choice([0.002, 0.02]),
    )
    count = 0
    for _ in range(chance.randint(10, 40)):
        world.run_until(world.now + chance.expovariate(1 / 0.5))
        for name, process in list(world.running.items()):
            if process.raft.role is Role.LEADER:  # includes twins, which propose different entries
                for _ in range(chance.randint(0, 2)):
                    count += 1
                    lack = chance.choice([b"", MISSING]) if name.removesuffix(TWIN) in world.liars else b""
                    data = b"%s %d %s" % (name.encode(), count, lack)
                    world.ask(name, lambda raft, now, data=data: raft.propose(data, now))  # type: ignore[misc]
        match chance.choice(["", "", "crash", "restart", "cut", "split", "heal", "heal", "members"]):
            case "crash" if world.running:
                world.crash(chance.choice(list(world.running)))
            case "restart":
                for name in sorted(world.disks.keys() - world.running.keys() - set(world.spare)):
                    liar = world.liars.get(name.removesuffix(TWIN))
                    if liar is not None and "forget" in liar.kinds:  # its disk is wiped
                        world.lies["forget"] += 1
                        world.disks[name] = Disk(world.disks[name].bootstrap)
                    world.start(name)
            case "cut":
                world.cut(chance.choice(world.names), chance.choice(world.names))
            case "split":  # Byzantine nodes stay connected to both partitions
                side = {name for name in world.honest if chance.random() < 0.5}
                for a in side:
                    for b in set(world.honest) - side:
                        world.cut(a, b)
                        world.cut(b, a)
            case "heal":
                world.cuts.clear()
            case "members":
                _change_members(world)


def _change_members(world: LyingWorld) -> None:
    """Add or remove a node, keeping the Byzantine nodes within the tolerated number."""
    leader = world.leader()
    if leader is None:
        return
    members = world.raft(leader).log.committed_membership
    left = sorted(members.voters)
    outside = sorted({*world.names, *world.spare} - members.names)
    if len(left) > 3 * len(world.liars) + 1 and (not outside or world.chance.random() < 0.5):
        gone = world.chance.choice(left)
        world.change(lambda raft, now: raft.remove_member(gone, now))
    elif outside:
        world.join(world.chance.choice(outside))


def _recover(world: LyingWorld) -> float:
    """Heal the network while the attacks continue. Return the time until all correct nodes commit a new entry."""
    world.cuts.clear()
    world.faults = Faults()
    for name in sorted(world.disks.keys() - world.running.keys() - set(world.spare)):
        world.start(name)
    start = world.now
    proposed: set[NodeName] = set()
    due = start

    def done() -> bool:
        nonlocal due
        leader = world.leader()
        if leader is not None and world.raft(leader).is_established_leader and world.now >= due:
            due = world.now + 0.2
            proposed.add(leader)
            world.ask(leader, lambda raft, now: raft.propose(b"probe", now))
        committed: list[Entry] = world.witness.committed
        last = next((entry.index for entry in reversed(committed) if entry.data == b"probe"), None)
        if last is None or leader is None:
            return False
        members = world.raft(leader).log.committed_membership.names
        return all(world.running[name].commit >= last for name in world.honest if name in members)

    require(world.run_till(done, RECOVERY, step=0.02), f"liveness: no honest entry is committed after {RECOVERY:g} s")
    return world.now - start


@dataclass
class Account:
    """Statistics over several runs."""

    seeds: int = 0
    messages: int = 0
    committed: int = 0
    members: int = 0
    refused: int = 0
    lies: Counter[str] = field(default_factory=Counter)
    times: list[float] = field(default_factory=list)

    def add(self, other: "Account") -> None:
        for item in fields(self):
            setattr(self, item.name, getattr(self, item.name) + getattr(other, item.name))

    def __str__(self) -> str:
        times = sorted(self.times)
        marks = ", ".join(f"{times[int(len(times) * part)]:.2f} s ({part:.0%})" for part in (0.5, 0.9, 0.99))
        return (
            f"{self.seeds} seeds, {self.messages} messages, {self.committed} committed entries ({self.members} "
            f"membership entries), {self.lies.total()} attacks, {self.refused} rejected messages; recovery time "
            f"{marks}, {times[-1]:.2f} s (max)"
        )


def run_many(seeds: range, size: int, liars: int) -> Account:
    """Simulate seeds in sequence. Raise AssertionError at the first violation."""
    account = Account()
    for seed in seeds:
        world = run(seed, size, liars)
        committed = world.witness.committed
        members = sum(entry.kind == "members" for entry in committed)
        account.add(Account(1, world.sent, len(committed), members, world.refused, world.lies, [world.recovered_s]))
    return account


def main() -> None:
    """Replay one seed and print its trace, or run many."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds (default: 100)")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--size", type=int, default=5, help="number of members (default: 5)")
    parser.add_argument("--byzantine", type=int, default=1, help="number of Byzantine members (default: 1)")
    parser.add_argument("--processes", type=int, default=1)
    options = parser.parse_args()
    if options.seed is not None:
        print("\n".join(run(options.seed, options.size, options.byzantine).trace))
        return
    end = options.first + options.seeds
    parts = [range(first, min(end, first + PART)) for first in range(options.first, end, PART)]
    total = Account()
    with ProcessPoolExecutor(options.processes) as pool:
        try:
            many = itertools.repeat(options.size), itertools.repeat(options.byzantine)
            for account in pool.map(run_many, parts, *many):
                total.add(account)
        except AssertionError as error:
            pool.shutdown(cancel_futures=True)
            raise SystemExit(str(error)) from None
    print(f"all invariants held with {options.byzantine} of {options.size} members Byzantine: {total}")


if __name__ == "__main__":
    main()
