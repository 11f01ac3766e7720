"""Byzantine fault simulation: correct nodes must never commit conflicting entries, and must keep making progress.

A Byzantine node is simulated by *twins*: two correct cores with the same name and key, each connected to a part of the
cluster. It therefore votes twice, and as leader sends different entries to the two parts. It also forges messages, and
stores every signature that it sees for later replay.

Replay one seed with ``python -m tests.simulated.raft.byzantine --seed N``; run many with ``--seeds N [--first N]``.
"""

import argparse
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, fields

import msgspec

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.follower import EntryPredicate
from appliance.cluster.raft.hash_chain import GENESIS
from appliance.cluster.raft.membership import Membership, decode_membership, encode_membership
from appliance.cluster.raft.messages import (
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
from appliance.cluster.raft.quorum_certificates import encode_vote
from appliance.cluster.raft.ready import Ready, Role
from appliance.cluster.raft.snapshot import Snapshot
from appliance.common.errors import RemoteError
from appliance.common.ids import MAX_TERM, Monotonic, NodeName, Term
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.consortium import Consortium, count_transitions, has_consortium, starts_anchored
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.invariants import InvariantChecker, require
from tests.simulated.raft.keys import VirtualKeys
from tests.simulated.raft.retired_keys import forge_with_retired_keys
from tests.simulated.raft.validation import validator
from tests.simulated.raft.world import Faults, Process, Simulator

TWIN = "~twin"
UNREADABLE = b"unreadable"
MISSING = b"missing"
"""Marks an entry that refers to data which no node has."""
SETTINGS = Consensus(heartbeat_interval_s=0.1, election_timeout_s=0.5, period_s=5.0)
SEEDS_PER_TASK = 50
"""Seeds per task of the process pool."""

RECOVERY_TIMEOUT_S = 60.0
"""Virtual seconds (twelve leadership periods) within which the correct nodes must commit, despite ongoing attacks."""

ATTACKS = [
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


def is_available(entry: Entry) -> bool:
    """Stand-in for the check that this node has the data that an entry refers to."""
    return MISSING not in entry.data


def is_well_formed(entry: Entry) -> bool:
    """Stand-in for the ``is_well_formed`` check that a node passes to its core."""
    return UNREADABLE not in entry.data and (entry.kind != "members" or len(entry.data) > 20)


class ByzantineInvariantChecker(InvariantChecker):
    """Checks the invariants on the correct nodes only."""

    def __init__(self, disks: dict[NodeName, Disk], initial: Membership, byzantine: frozenset[NodeName]) -> None:
        super().__init__(disks, initial)
        self._byzantine = byzantine
        self._signed: dict[tuple[NodeName, Term, Index], LogPoint] = {}
        self.first_at: dict[bytes, float] = {}

    def _is_byzantine(self, node: NodeName) -> bool:
        return node.removesuffix(TWIN) in self._byzantine

    def on_stepped(self, node: NodeName, raft: Raft, ready: Ready, disk: Disk) -> None:
        if self._is_byzantine(node):
            return
        for change in ready.role_changes:
            if change.role is Role.LEADER:
                first = self._leaders.setdefault(change.term, node)
                require(first == node, f"election safety: {first} and {node} both lead term {change.term}")

    def on_saved(self, node: NodeName) -> None:
        if not self._is_byzantine(node):
            super().on_saved(node)

    def on_started(self, node: NodeName, raft: Raft) -> None:
        if not self._is_byzantine(node):
            super().on_started(node, raft)

    def on_rollback(self, node: NodeName) -> None:
        super().on_rollback(node)
        self._signed = {signed: point for signed, point in self._signed.items() if signed[0] != node}

    def on_sent(self, node: NodeName, to: NodeName, message: RaftMessage) -> None:
        if self._is_byzantine(node):
            return
        super().on_sent(node, to, message)
        if isinstance(message, SignedVote):
            point = message.vote.point
            previous = self._signed.setdefault((node, point.term, point.index), point)
            require(previous == point, f"{node} signs two histories for entry {point.index} of term {point.term}")

    def on_committed(self, node: NodeName, raft: Raft, before: Index) -> None:
        """Check state machine safety among the correct nodes, and that every committed entry is valid."""
        if self._is_byzantine(node):
            return
        for entry in raft.log.entries(max(before, raft.log.compacted_index) + 1, raft.log.commit):
            if entry.index == len(self.committed) + 1:
                self.committed.append(entry)
                self.membership = decode_membership(entry) if entry.kind == "members" else self.membership
                self._membership_at.append(self.membership)
            require(self.committed[entry.index - 1] == entry, f"FORK: {node} differs at {entry.index}")
            require(is_well_formed(entry), f"{node} commits an entry that no correct leader proposes")
            require(is_available(entry), f"{node} commits an entry whose data is missing")

    def on_applied(self, node: NodeName, commit: Index, applied: Sequence[Index]) -> None:
        if not self._is_byzantine(node):
            super().on_applied(node, commit, applied)


@dataclass
class Attacker:
    """The knowledge and strategy of one Byzantine node.

    Attributes:
        signatures: every signature that it has seen, by vote and signer.
        captured: other nodes' messages, for replay.
        sides: for each peer, the twins that are connected to it: one or both.
    """

    name: NodeName
    attacks: frozenset[str]
    signatures: dict[Vote, dict[NodeName, bytes]] = field(default_factory=lambda: defaultdict(dict))
    captured: list[bytes] = field(default_factory=list)
    sides: dict[NodeName, frozenset[str]] = field(default_factory=dict)


class ByzantineSimulator(Simulator):
    """A simulator in which the last nodes are Byzantine."""

    def __init__(self, seed: int, size: int, byzantine: int) -> None:
        rng = random.Random(f"liars {seed}")
        names = [f"node{i}" for i in range(size)]
        extra = {"retired keys"} if has_consortium(seed) else set()
        self.attackers = {
            name: Attacker(name, frozenset({*rng.sample(ATTACKS, rng.randint(1, len(ATTACKS))), *extra}))
            for name in names[size - byzantine :]
        }
        self.attack_rng = rng
        self.attack_counts: Counter[str] = Counter()
        self.rejected = 0
        self.recovery_s = 0.0
        compact_after = rng.choice([4, 8, 10**6])
        super().__init__(seed, size, SETTINGS, spare=1, compact_after=compact_after, is_anchored=starts_anchored(seed))
        self.consortium = Consortium(self, rng, frozenset(self.attackers)) if has_consortium(seed) else None
        self.max_events = 3_000_000
        for name, attacker in self.attackers.items():
            twin = name + TWIN
            self.disks[twin] = Disk(self.disks[name].bootstrap)
            self.start(twin)
            self._choose_sides(attacker)
            self._schedule_attack(attacker)

    @property
    def honest(self) -> list[NodeName]:
        return [name for name in self.names if name not in self.attackers]

    def make_checker(self, initial: Membership) -> InvariantChecker:
        return ByzantineInvariantChecker(self.disks, initial, frozenset(self.attackers))

    def make_raft(
        self, name: NodeName, disk: Disk, now: Monotonic, is_well_formed: EntryPredicate = is_well_formed
    ) -> Raft:
        node = name.removesuffix(TWIN)
        raft = super().make_raft(node, disk, now, (lambda _: True) if node in self.attackers else is_well_formed)
        if node in self.attackers:
            raft._validate = lambda _: None
        else:
            raft._validate = validator(node, lambda entry: not is_available(entry), self.requests)
        return raft

    def leader(self) -> NodeName | None:
        """Return the correct leader with the highest term."""
        leaders = [(p.raft.term, n) for n, p in self.running.items() if p.raft.role is Role.LEADER and n in self.honest]
        return max(leaders)[1] if leaders else None

    # --- twins --------------------------------------------------------------------------------------------------------

    def _choose_sides(self, attacker: Attacker) -> None:
        both = self.attack_rng.choice([0.0, 0.2, 0.6])
        for name in self.names:
            one = self.attack_rng.choice(["", TWIN])
            attacker.sides[name] = frozenset({"", TWIN} if self.attack_rng.random() < both else {one})
        self.schedule(self.now + self.attack_rng.expovariate(1 / 2.0), lambda: self._choose_sides(attacker))

    def _send(self, source: NodeName, target: NodeName, message: RaftMessage) -> None:
        name, twin = source.removesuffix(TWIN), TWIN if source.endswith(TWIN) else ""
        if name in self.attackers:
            attacker = self.attackers[name]
            if twin not in attacker.sides.get(target, {""}):
                return
            if (
                "withhold" in attacker.attacks
                and isinstance(message, QuorumCertificate)
                and message.vote.kind in {"held", "sure"}
            ):
                self.attack_counts["withhold"] += 1
                return  # it remains the leader, but nothing is committed
        self.checker.on_sent(source, target, message)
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
            self.schedule(self.now + delay, lambda: self._arrive(source, target, content))

    def _arrive(self, source: NodeName, target: NodeName, content: bytes) -> None:
        try:
            message = decode(content)
        except RemoteError:
            self.rejected += 1
            return

        def handle(process: Process, now: Monotonic) -> None:
            try:
                process.raft.step(source, message, now)
            except RemoteError as error:
                require(
                    source in self.attackers or target in self.attackers,
                    f"{target} rejects {message} from {source}: {error}",
                )
                self.rejected += 1

        if target not in self.attackers:
            self._enqueue(target, handle)
            return
        attacker = self.attackers[target]
        self._capture(attacker, source, message, content)
        for twin in sorted(attacker.sides.get(source, {""})):
            self._enqueue(target + twin, handle)

    def serve_snapshot(self, source: NodeName, requester: NodeName) -> Snapshot | None:
        if source not in self.attackers or "false snapshots" not in self.attackers[source].attacks:
            return super().serve_snapshot(source, requester)
        self.attack_counts["false snapshots"] += 1
        snapshots = [snapshot for name in self.honest if (snapshot := self.disks[name].snapshot) is not None]
        # The Byzantine nodes collude: all return the same snapshot.
        newest = max(snapshots, key=lambda snapshot: snapshot.index, default=None)
        return None if newest is None else msgspec.structs.replace(newest, state=msgspec.msgpack.encode([0]))

    # --- forged messages ----------------------------------------------------------------------------------------------

    def _capture(self, attacker: Attacker, source: NodeName, message: RaftMessage, content: bytes) -> None:
        if len(attacker.captured) < 300:
            attacker.captured.append(content)
        else:
            attacker.captured[self.attack_rng.randrange(300)] = content
        match message:
            case SignedVote():
                attacker.signatures[message.vote][source] = message.signature
            case QuorumCertificate():
                attacker.signatures[message.vote].update(message.signatures)
            case RequestVoteReply() if message.signature:
                for twin in ("", TWIN):
                    process = self.running.get(attacker.name + twin)
                    campaign = None if process is None else process.raft._roles.campaign
                    if (
                        campaign is not None
                        and campaign.request.term == message.term
                        and twin in attacker.sides.get(source, {""})
                    ):
                        attacker.signatures[campaign._vote][source] = message.signature
            case RequestVote() if "double votes" in attacker.attacks:
                self.attack_counts["double votes"] += 1
                signature = self._sign(attacker, message.to_vote(source))
                self._transmit(
                    attacker.name, source, RequestVoteReply(message.term, message.is_pre_vote, True, signature)
                )

    def _sign(self, attacker: Attacker, vote: Vote) -> bytes:
        voters = self.checker.find_membership(vote.voters_key)
        signature = VirtualKeys(attacker.name).sign(encode_vote(vote), voters.consensus_key(attacker.name))
        attacker.signatures[vote][attacker.name] = signature
        return signature

    def _schedule_attack(self, attacker: Attacker) -> None:
        def attack() -> None:
            kind = self.attack_rng.choice(sorted(attacker.attacks))  # "withhold" and "forget" forge nothing
            for target in self.attack_rng.sample(self.honest, self.attack_rng.randint(1, len(self.honest))):
                for message in self._forge(attacker, kind, target):
                    self.attack_counts[kind] += 1
                    self._transmit(attacker.name, target, message)
            self._schedule_attack(attacker)

        self.schedule(self.now + self.attack_rng.expovariate(1 / 0.1), attack)

    def _forge(self, attacker: Attacker, kind: str, target: NodeName) -> list[RaftMessage]:
        """Forge messages for one attack. The attacker may inspect nearly all of the target's state."""
        rng, process = self.attack_rng, self.running.get(target)
        if process is None:
            return []
        log, term = process.raft.log, process.raft.term
        previous = rng.choice([log.commit, log.last_index, max(0, log.commit - 1)])
        point = log.point_at(previous) or GENESIS
        key = process.raft.voters.key
        messages: list[RaftMessage]
        match kind:
            case "usurp" | "bad entries":
                # The QC has its own signature under every name, mixed with signatures of old votes.
                bad = kind == "bad entries"
                term += rng.choice([0, 0, 1] if bad else [0, 1, 1, 5])
                vote = Vote("vote", key, rng.choice([GENESIS, point]), term, attacker.name)
                own = self._sign(attacker, vote)
                votes = dict.fromkeys(self.names, own)
                for old in list(attacker.signatures.values())[-3:]:
                    votes |= old
                data = rng.choice([UNREADABLE, b"forged %d" % rng.randrange(100)])
                alone = encode_membership(make_membership([attacker.name]))
                entry = Entry(
                    previous + 1, max(1, term), *(("members", alone) if rng.random() < 0.3 else ("data", data))
                )
                append = AppendEntries(max(term, point.term, 1), point, key, (entry,), previous + 1)
                messages = [QuorumCertificate(vote, votes), append]
                return messages
            case "far terms":
                far = rng.choice([MAX_TERM, term + 2**20, term + 2**19, term + 1000])
                vote = Vote("vote", key, point, far, attacker.name)
                qc = process.raft._certified.prepared_qc
                messages = [
                    RequestVote(far, rng.random() < 0.5, previous, far, key, point, qc, None),
                    RequestVoteReply(far, rng.random() < 0.5, False),
                    AppendEntriesReply(far, False, 0, 0, is_ahead=True),
                    AppendEntries(far, point, key),
                    QuorumCertificate(vote, {attacker.name: self._sign(attacker, vote)}),
                    TimeoutNow(far, attacker.name),
                ]
                return [rng.choice(messages)]
            case "retired keys":
                return forge_with_retired_keys(process.raft, attacker.name, rng)
            case "replay":
                return [decode(each) for each in rng.sample(attacker.captured, min(3, len(attacker.captured)))]
            case "sign anything":
                point = rng.choice([log.last_point, point])
                claims = [Vote("held", key, point), Vote("sure", key, point)]
                return [SignedVote(vote, self._sign(attacker, vote)) for vote in claims]
            case "late proofs":
                complete = []
                for vote, signatures in list(attacker.signatures.items()):
                    self._sign(attacker, vote)
                    if 2 * len(signatures) > len(self.names):
                        complete.append(QuorumCertificate(vote, dict(signatures)))
                return list(rng.sample(complete[-20:], min(2, len(complete[-20:]))))
            case "stand again":
                qcs = [QuorumCertificate(c, dict(f)) for c, f in attacker.signatures.items() if len(f) > 2]
                point_qcs = [qc for qc in qcs if qc.vote.kind in {"held", "sure"}]
                qc = rng.choice([process.raft._certified.prepared_qc, *point_qcs[-3:]])
                prepared = GENESIS if qc is None else qc.vote.point
                pre_vote_qcs = [each for each in qcs if each.vote.kind == "trial"]
                if not pre_vote_qcs or rng.random() < 0.3:  # skip the pre-vote, or request one
                    pre_vote, term_qc = rng.random() < 0.5, rng.choice([None, process.raft._ballot.term_qc])
                    term += rng.choice([1, 1, 2])
                    return [RequestVote(term, pre_vote, previous, point.term, key, prepared, qc, term_qc)]
                term_qc = rng.choice(pre_vote_qcs[-3:])
                return [RequestVote(term_qc.vote.term, False, previous, point.term, key, prepared, qc, term_qc)]
        return []


def run(seed: int, size: int, byzantine: int) -> ByzantineSimulator:
    """Simulate one seed. On a violation, raise AssertionError with the command that replays it."""
    sim = ByzantineSimulator(seed, size, byzantine)
    try:
        _inject_faults(sim)
        sim.recovery_s = _recover(sim)
    except Exception as error:
        trace = "\n".join(sim.trace)
        replay = f"python -m tests.simulated.raft.byzantine --size {size} --byzantine {byzantine} --seed {seed}"
        raise AssertionError(f"{error}\n{trace}\nreplay: {replay}") from error
    return sim


def _inject_faults(sim: ByzantineSimulator) -> None:
    rng = sim.attack_rng
    sim.faults = Faults(
        loss=rng.choice([0.0, 0.02, 0.1]),
        duplication=rng.choice([0.0, 0.1]),
        late=rng.choice([0.0, 0.02, 0.1]),
        delay=rng.choice([0.002, 0.05, 0.2]),
        disk=rng.choice([0.002, 0.02]),
    )
    count = 0
    for _ in range(rng.randint(10, 40)):
        sim.run_until(sim.now + rng.expovariate(1 / 0.5))
        for name, process in list(sim.running.items()):
            if process.raft.role is Role.LEADER:  # includes twins, which propose different entries
                for _ in range(rng.randint(0, 2)):
                    count += 1
                    suffix = rng.choice([b"", MISSING]) if name.removesuffix(TWIN) in sim.attackers else b""
                    data = b"%s %d %s" % (name.encode(), count, suffix)
                    sim.call(name, lambda raft, now, data=data: raft.propose(data, now))  # type: ignore[misc]
        if sim.consortium is not None:
            sim.consortium.step()
        match rng.choice(["", "", "crash", "restart", "cut", "split", "heal", "heal", "members"]):
            case "crash" if sim.running:
                sim.crash(rng.choice(list(sim.running)))
            case "restart":
                for name in sorted(sim.disks.keys() - sim.running.keys() - set(sim.spare)):
                    attacker = sim.attackers.get(name.removesuffix(TWIN))
                    if attacker is not None and "forget" in attacker.attacks:  # its disk is wiped
                        sim.attack_counts["forget"] += 1
                        sim.disks[name] = Disk(sim.disks[name].bootstrap)
                    sim.start(name)
            case "cut":
                sim.cut(rng.choice(sim.names), rng.choice(sim.names))
            case "split":  # Byzantine nodes stay connected to both partitions
                side = {name for name in sim.honest if rng.random() < 0.5}
                for a in side:
                    for b in set(sim.honest) - side:
                        sim.cut(a, b)
                        sim.cut(b, a)
            case "heal":
                sim.cuts.clear()
            case "members":
                _change_members(sim)


def _change_members(sim: ByzantineSimulator) -> None:
    """Add or remove a node, keeping the Byzantine nodes within the tolerated number."""
    leader = sim.leader()
    if leader is None:
        return
    members = sim.raft(leader).log.committed_membership
    voters = sorted(members.voters)
    outside = sorted({*sim.names, *sim.spare} - members.names)
    if len(voters) - len(sim.checker.abstaining) > 3 * len(sim.attackers) + 1 and (
        not outside or sim.attack_rng.random() < 0.5
    ):
        removed = sim.attack_rng.choice(voters)
        sim.change_membership(lambda raft, now: raft.remove_member(removed, now))
    elif outside:
        (sim.consortium or sim).join(sim.attack_rng.choice(outside))


def _recover(sim: ByzantineSimulator) -> float:
    """Heal the network while the attacks continue. Return the time until all correct nodes commit a new entry."""
    sim.cuts.clear()
    sim.faults = Faults()
    for name in sorted(sim.disks.keys() - sim.running.keys() - set(sim.spare)):
        sim.start(name)
    if sim.consortium is not None:
        sim.consortium.heal()
    start = sim.now
    proposed: set[NodeName] = set()
    due = start

    def done() -> bool:
        nonlocal due
        leader, latest = sim.leader(), sim.checker.membership
        if (
            sim.checker.abstaining
            and len({*sim.honest} & latest.voters.keys() - sim.checker.abstaining) < latest.quorum
        ):
            return True  # a node that abstains counts as crashed, so a Byzantine node can block its demotion
        if leader is not None and sim.raft(leader).is_established_leader and sim.now >= due:
            due = sim.now + 0.2
            proposed.add(leader)
            sim.call(leader, lambda raft, now: raft.propose(b"probe", now))
        committed: list[Entry] = sim.checker.committed
        last = next((entry.index for entry in reversed(committed) if entry.data == b"probe"), None)
        if last is None or leader is None:
            return False
        members = sim.raft(leader).log.committed_membership.names
        return all(sim.running[name].commit >= last for name in sim.honest if name in members)

    require(
        sim.wait_for(done, RECOVERY_TIMEOUT_S, step=0.02),
        f"liveness: no honest entry is committed after {RECOVERY_TIMEOUT_S:g} s",
    )
    return sim.now - start


@dataclass
class Stats:
    """Statistics over several runs."""

    seeds: int = 0
    messages: int = 0
    committed: int = 0
    members: int = 0
    rejected: int = 0
    attacks: Counter[str] = field(default_factory=Counter)
    times: list[float] = field(default_factory=list)
    transitions: Counter[str] = field(default_factory=Counter)

    def add(self, other: "Stats") -> None:
        for item in fields(self):
            setattr(self, item.name, getattr(self, item.name) + getattr(other, item.name))

    def __str__(self) -> str:
        times = sorted(self.times)
        percentiles = ", ".join(f"{times[int(len(times) * part)]:.2f} s ({part:.0%})" for part in (0.5, 0.9, 0.99))
        return (
            f"{self.seeds} seeds, {self.messages} messages, {self.committed} committed entries ({self.members} "
            f"membership entries), {self.attacks.total()} attacks, {self.rejected} rejected messages; recovery time "
            f"{percentiles}, {times[-1]:.2f} s (max); {dict(self.transitions)}"
        )


def run_many(seeds: range, size: int, byzantine: int) -> Stats:
    """Simulate seeds in sequence. Raise AssertionError at the first violation."""
    stats = Stats()
    for seed in seeds:
        sim = run(seed, size, byzantine)
        committed = sim.checker.committed
        members = sum(entry.kind == "members" for entry in committed)
        counts = sim.sent, len(committed), members, sim.rejected
        stats.add(Stats(1, *counts, sim.attack_counts, [sim.recovery_s], count_transitions(sim)))
    return stats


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
    parts = [range(first, min(end, first + SEEDS_PER_TASK)) for first in range(options.first, end, SEEDS_PER_TASK)]
    total = Stats()
    with ProcessPoolExecutor(options.processes) as pool:
        try:
            many = itertools.repeat(options.size), itertools.repeat(options.byzantine)
            for stats in pool.map(run_many, parts, *many):
                total.add(stats)
        except AssertionError as error:
            pool.shutdown(cancel_futures=True)
            raise SystemExit(str(error)) from None
    print(f"all invariants held with {options.byzantine} of {options.size} members Byzantine: {total}")


if __name__ == "__main__":
    main()
