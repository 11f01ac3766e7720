"""A deterministic simulator for real Raft cores: clock, network, disks and crashes all derive from one seed."""

import heapq
import itertools
import math
import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.follower import EntryPredicate
from appliance.cluster.raft.membership import Membership, bootstrap_alternatives
from appliance.cluster.raft.messages import MAX_ENTRY_BYTES, CertifiedConfigChange, Index, RaftMessage, decode, encode
from appliance.cluster.raft.ready import Ready, Role
from appliance.cluster.raft.snapshot import Snapshot, decode_snapshot, encode_snapshot
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Monotonic, NodeName
from appliance.protocol.settings import Consensus
from tests.memberships import make_membership
from tests.simulated.raft.disk import Disk
from tests.simulated.raft.invariants import InvariantChecker, require
from tests.simulated.raft.keys import VirtualKeys
from tests.simulated.raft.validation import Requests, validator

MAX_MESSAGE_BYTES = MAX_ENTRY_BYTES + 256 * 1024
"""The maximum size of an encoded message: the largest entry, plus a QC with 1,000 signatures."""

MAX_EVENTS = 100_000
"""Event limit per run. It is many times what the longest runs need, so reaching it means an endless loop."""

MAX_PINGS_PER_S = 20
"""A node's maximum ping rate. As in ``Liveness``, it also pings each peer at most twice a second."""

DISK_REPLACEMENT_S = 4.0
"""Minimum downtime in seconds for a disk replacement: longer than any election, pause or message delay."""

MAX_OVERDUE_TICKS = 5
"""Consecutive ticks that leave the deadline in the past before a node counts as stuck. Several timers may be due."""


@dataclass(slots=True)
class Faults:
    """Fault rates and delays. The defaults describe a healthy LAN.

    Attributes:
        loss, duplication, late: probabilities that a message is lost, duplicated, or delayed by about a second.
        delay, disk: maximum message delay and mean write duration, in seconds.
        mesh: maximum duration of a snapshot transfer, in seconds. Snapshots are lost as often as messages.
        leader_crash: probability that a new leader gets proposals and crashes while replicating them (figure 8).
        restart_after: mean seconds until a crashed node restarts; None disables automatic restarts.
    """

    loss: float = 0.0
    duplication: float = 0.0
    late: float = 0.0
    delay: float = 0.001
    disk: float = 0.002
    mesh: float = 0.05
    leader_crash: float = 0.0
    restart_after: float | None = None


@dataclass(slots=True)
class Process:
    """One run of a node, from its start to its crash.

    Attributes:
        offset: the arbitrary origin of its monotonic clock.
        applied: indices of the applied entries, which are the whole application state.
        saving: the ``Ready`` that is being written.
        paused_until: the node is suspended until this time.
        overdue: consecutive ticks that left the deadline in the past.
    """

    raft: Raft
    offset: float
    applied: list[Index] = field(default_factory=list)
    saving: Ready | None = None
    paused_until: float = 0.0
    inbox: list[Callable[["Process", Monotonic], None]] = field(default_factory=list)
    commit: Index = 0
    timer_due: float = math.inf
    fetching: bool = False
    overdue: int = 0


class Simulator:
    """A cluster with one virtual clock and one seeded random number generator.

    Args:
        size: the number of initial members.
        spare: nodes that may join.
        compact_after: the snapshot interval in committed entries; half as many stay in the log.
        is_anchored: the initial members have trust anchors.
    """

    def __init__(
        self,
        seed: int,
        size: int,
        settings: Consensus | None = None,
        *,
        spare: int = 0,
        compact_after: int = 10**6,
        is_anchored: bool = False,
    ) -> None:
        self.random = random.Random(seed)
        self.settings = settings or Consensus()
        self.now = 0.0
        self.faults = Faults()
        self.compact_after = compact_after
        self.names = [f"node{i}" for i in range(size)]
        self.spare = [f"node{i}" for i in range(size, size + spare)]
        self.requests = Requests()
        self.missing_keys: defaultdict[NodeName, set[bytes]] = defaultdict(set)
        self.exported_changes: dict[NodeName, tuple[CertifiedConfigChange, ...]] = {}
        initial = make_membership(self.names)
        if is_anchored:
            initial = Membership({name: self.requests.new_record(name) for name in self.names}, {}, True)
        self.disks = {name: Disk(initial) for name in self.names}
        self.disks |= {name: Disk(initial) for name in self.spare}
        self.running: dict[NodeName, Process] = {}
        self.in_maintenance: set[NodeName] = set()
        self.rollbacks: Counter[NodeName] = Counter()
        self.cuts: set[tuple[NodeName, NodeName]] = set()
        self.checker = self.make_checker(initial)
        self.trace: deque[str] = deque(maxlen=60)
        self.sent = self.installed = self._event_count = 0
        self.max_events: float = MAX_EVENTS
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        for name in self.names:
            self.start(name)

    def make_checker(self, initial: Membership) -> InvariantChecker:
        return InvariantChecker(self.disks, initial)

    def make_raft(
        self, name: NodeName, disk: Disk, now: Monotonic, is_well_formed: EntryPredicate = lambda _: True
    ) -> Raft:
        raft = Raft(
            node=name,
            bootstrap=disk.bootstrap,
            settings=self.settings,
            hard_state=disk.state,
            persisted=disk.open(),
            random=random.Random(self.random.random()),
            now=now,
            keys=VirtualKeys(name, self.missing_keys[name]),
            alternatives=() if disk.bootstrap.is_anchored else bootstrap_alternatives(disk.bootstrap, name, name),
            is_well_formed=is_well_formed,
            validate=validator(name, requests=self.requests),
        )
        raft.set_abstaining(abstains=name in self.checker.abstaining)
        for change in self.exported_changes.get(name, ()):
            raft.step(name, change, now)
        return raft

    # --- time ---------------------------------------------------------------------------------------------------------

    def schedule(self, time: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (time, next(self._order), event))

    def run_until(self, time: float) -> None:
        """Run all events that are scheduled up to ``time``."""
        while self._events and self._events[0][0] <= time:
            self.now, _, event = heapq.heappop(self._events)
            self._event_count += 1
            require(self._event_count < self.max_events, "event limit exceeded")
            event()
        self.now = time

    def wait_for(self, condition: Callable[[], bool], timeout_s: float, step: float = 0.005) -> bool:
        """Advance time until a condition holds. Return False if it does not within ``timeout_s`` seconds."""
        end = self.now + timeout_s
        while not condition():
            if self.now >= end:
                return False
            self.run_until(self.now + step)
        return True

    # --- external events ----------------------------------------------------------------------------------------------

    def start(self, name: NodeName) -> None:
        """Start a node from its disk, unless the disk is being replaced."""
        if name in self.in_maintenance:
            return
        disk, offset = self.disks[name], self.random.uniform(0, 1e6)
        raft = self.make_raft(name, disk, Monotonic(self.now + offset))
        process = self.running[name] = Process(raft, offset)
        self.checker.on_started(name, raft)
        self._log(f"{name} starts in term {raft.term}")
        self._process(name, process)
        self._schedule_pings(name, process)

    def crash(self, name: NodeName) -> None:
        """Kill a node. A random prefix of a write in progress, possibly none or all of it, becomes durable."""
        process = self.running.pop(name)
        if process.saving is not None:
            steps = list(self.disks[name].steps(process.saving))
            done = self.random.randint(0, len(steps))
            for step in steps[:done]:
                step()
            self._log(f"{name} crashes after {done} of {len(steps)} steps of a write")
            self.checker.on_saved(name)
        else:
            self._log(f"{name} crashes")
        if self.faults.restart_after is not None:
            after = self.random.expovariate(1 / self.faults.restart_after)
            self.schedule(self.now + after, lambda: None if name in self.running else self.start(name))

    def replace_disk(self, name: NodeName, disk: Disk, *, joins: bool = False) -> None:
        """Stop a node, and start it with another disk: an empty one, or an old copy of its own.

        Args:
            joins: the node was removed, and waits to be added again. Otherwise the disk is replaced only if all
                peers can detect the rollback, having seen the node sign for an entry since the copy was made.
        """
        if name in self.in_maintenance:
            return
        if name in self.running:
            self.crash(name)
        self.in_maintenance.add(name)

        def restart() -> None:
            self.in_maintenance.remove(name)
            if joins or self.checker.is_rollback_detectable(name, disk):
                self._log(
                    f"{name} restarts with a log that ends at {disk.last_entry_id} instead of "
                    f"{self.disks[name].last_entry_id}"
                )
                self.rollbacks[name] += 1
                self.disks[name] = disk
                self.checker.on_rollback(name)
            self.start(name)

        self.schedule(self.now + DISK_REPLACEMENT_S, restart)

    def pause(self, name: NodeName, seconds: float) -> None:
        """Suspend a node for some time. Incoming messages are queued."""
        self._log(f"{name} pauses for {seconds:.2f} s")
        self.running[name].paused_until = self.now + seconds
        process = self.running[name]
        self.schedule(self.now + seconds, lambda: self._process(name, process))

    def call(self, name: NodeName, operation: Callable[[Raft, Monotonic], object]) -> None:
        """Call the core of a node."""
        self._enqueue(name, lambda process, now: self._log(f"call on {name} returns {operation(process.raft, now)}"))

    def join(self, name: NodeName) -> None:
        """Start a node that is not a member yet, and have the leader add it.

        The node is configured with the current members.
        """
        if name in self.spare:
            self.spare.remove(name)
            self.names.append(name)
            self.disks[name] = self.joining_disk(name)
            self.start(name)
        self.change_membership(lambda raft, now: raft.add_learner(name, name, now))

    def joining_disk(self, name: NodeName) -> Disk:
        """Return the disk of a node that waits to be added."""
        members = self.checker.membership
        return Disk(Membership({other: other for other in members.voters if other != name}, {}, members.guarded))

    def change_membership(self, operation: Callable[[Raft, Monotonic], object]) -> None:
        """Request a membership change from the leader, which may reject it."""

        def attempt(raft: Raft, now: Monotonic) -> object:
            try:
                operation(raft, now)
            except OperatorError as error:
                return error
            return raft.log.membership

        leader = self.leader()
        if leader is not None:
            self.call(leader, attempt)

    def cut(self, source: NodeName, target: NodeName) -> None:
        """Cut one direction of one link."""
        self.cuts.add((source, target))

    def heal(self) -> None:
        """End all faults: quiet network, all nodes running."""
        self.cuts.clear()
        self.faults = Faults()
        for name in self.names:
            if name not in self.running:
                self.start(name)
        self._log("all faults end")

    def leader(self) -> NodeName | None:
        """Return the running leader with the highest term."""
        leaders = [(p.raft.term, n) for n, p in self.running.items() if p.raft.role is Role.LEADER]
        return max(leaders)[1] if leaders else None

    def raft(self, name: NodeName) -> Raft:
        return self.running[name].raft

    # --- the driver: executes each Ready in the required order --------------------------------------------------------

    def _enqueue(self, name: NodeName, action: Callable[[Process, Monotonic], None]) -> None:
        process = self.running.get(name)
        if process is not None:
            process.inbox.append(action)
            self._process(name, process)

    def _process(self, name: NodeName, process: Process) -> None:
        if self.running.get(name) is not process or process.saving is not None or self.now < process.paused_until:
            return
        now = Monotonic(self.now + process.offset)
        actions, process.inbox = process.inbox, []
        for action in actions:
            action(process, now)
        if now >= process.raft.next_deadline:
            process.raft.tick(now)
            process.overdue = process.overdue + 1 if now >= process.raft.next_deadline else 0
            require(process.overdue < MAX_OVERDUE_TICKS, f"{name}: ticks do not advance its deadline")
        ready = process.raft.ready()
        self.checker.on_stepped(name, process.raft, ready, self.disks[name])
        require(process.raft.log.commit >= process.commit, f"{name}: its commit index decreased")
        if ready.must_sync:
            process.saving = ready
            self.schedule(
                self.now + self.random.expovariate(1 / self.faults.disk), lambda: self._on_saved(name, process)
            )
            self._schedule_keep_alive(name, process, ready)
        else:
            self._finish(name, process, ready)

    def _schedule_pings(self, name: NodeName, process: Process) -> None:
        """Schedule periodic pings to all peers, twice a second in a small cluster."""

        def ping() -> None:
            if self.running.get(name) is process:
                if process.saving is None and self.now >= process.paused_until:
                    for peer in sorted(process.raft.log.membership.names - {name}):
                        self._send(name, peer, process.raft.build_ping())
                self._schedule_pings(name, process)

        self.schedule(self.now + max(0.5, len(self.names) / MAX_PINGS_PER_S), ping)

    def _schedule_keep_alive(self, name: NodeName, process: Process, saving: Ready) -> None:
        def beat() -> None:
            if self.running.get(name) is process and process.saving is saving:
                if self.now >= process.paused_until:
                    for to, message in process.raft.keep_alive():
                        self._send(name, to, message)
                self._schedule_keep_alive(name, process, saving)

        self.schedule(self.now + self.settings.heartbeat_interval_s, beat)

    def _on_saved(self, name: NodeName, process: Process) -> None:
        if self.running.get(name) is not process or process.saving is None:
            return
        ready, process.saving = process.saving, None
        for step in self.disks[name].steps(ready):
            step()
        self.checker.on_saved(name)
        self._finish(name, process, ready)

    def _finish(self, name: NodeName, process: Process, ready: Ready) -> None:
        for to, message in ready.messages:
            self._send(name, to, message)
        self._apply(name, process, ready)
        for change in ready.role_changes:
            self._log(f"{name} is {change.role.value} in term {change.term}, leader {change.leader}")
            if change.role is Role.LEADER and self.random.random() < self.faults.leader_crash:
                self._schedule_leader_crash(name, process)
        self._set_timer(name, process)
        if process.inbox:
            self._process(name, process)

    def _apply(self, name: NodeName, process: Process, ready: Ready) -> None:
        if process.raft.log.commit != process.commit:
            self.checker.on_committed(name, process.raft, process.commit)
            process.commit = process.raft.log.commit
        if ready.snapshot is not None:
            self.installed += bool(process.applied)
            process.applied = msgspec.msgpack.decode(ready.snapshot.state, type=list[Index])
        for entry in ready.committed:
            process.applied.append(entry.index)
            if process.raft.log.is_checkpoint(entry.index, self.compact_after):
                state = msgspec.msgpack.encode(process.applied)
                process.raft.compact(entry.index, state, keep=self.compact_after // 2)
                self._enqueue(name, lambda _process, _now: None)
        if ready.snapshot is not None or ready.committed:
            self.checker.on_applied(name, process.commit, process.applied)
        if ready.fetch_from and not process.fetching:
            self._fetch(name, process, ready.fetch_from)

    def _fetch(self, name: NodeName, process: Process, nodes: tuple[NodeName, ...]) -> None:
        """Simulate snapshot transfers over the mesh. Each may be lost, or be stale when it arrives."""
        process.fetching = True
        snapshots = [(node, self.serve_snapshot(node, name)) for node in nodes]

        def arrive() -> None:
            process.fetching = False
            for node, snapshot in snapshots:
                if snapshot is not None:
                    self._install(name, node, decode_snapshot(encode_snapshot(snapshot)))

        self.schedule(self.now + self.random.uniform(0.1, 1.0) * self.faults.mesh, arrive)

    def serve_snapshot(self, source: NodeName, requester: NodeName) -> Snapshot | None:
        """Return a node's response to a snapshot request."""
        is_lost = {(requester, source), (source, requester)} & self.cuts or self.random.random() < self.faults.loss
        return None if source not in self.running or is_lost else self.raft(source).log.snapshot

    def _install(self, name: NodeName, sender: NodeName, snapshot: Snapshot) -> None:
        self._enqueue(name, lambda process, now: process.raft.install_snapshot(sender, snapshot, now))

    def _set_timer(self, name: NodeName, process: Process) -> None:
        # A microsecond late, so that a rounded clock is never just before the deadline.
        due = max(self.now, process.raft.next_deadline - process.offset) + 1e-6

        def fire() -> None:
            if process.timer_due == due:
                process.timer_due = math.inf
            self._process(name, process)

        if due < process.timer_due:
            process.timer_due = due
            self.schedule(due, fire)

    def _schedule_leader_crash(self, name: NodeName, process: Process) -> None:
        def propose() -> None:
            # Large entries, so that a new leader's first entry goes in a separate message from those of earlier terms.
            data = self.random.randbytes(4) + bytes(self.random.choice([0, 1000, 1020]))
            self.call(name, lambda raft, now: raft.propose(data, now))

        def crash() -> None:
            if self.running.get(name) is process and self.faults.leader_crash > 0:
                self.crash(name)

        window = 2 * self.faults.delay + 3 * self.faults.disk
        for _ in range(self.random.randint(0, 6)):
            self.schedule(self.now + self.random.uniform(0, window), propose)
        self.schedule(self.now + self.random.uniform(0, 1.5) * window, crash)

    # --- the network --------------------------------------------------------------------------------------------------

    def _send(self, source: NodeName, target: NodeName, message: RaftMessage) -> None:
        self.checker.on_sent(source, target, message)
        content = encode(message)
        require(len(content) <= MAX_MESSAGE_BYTES, f"a message of {len(content)} bytes is too long")
        self.sent += 1
        copies = 2 if self.random.random() < self.faults.duplication else 1
        for _ in range(copies):
            if self.random.random() < self.faults.loss or (source, target) in self.cuts:
                continue
            delay = self.random.uniform(0.1, 1.0) * self.faults.delay
            if self.random.random() < self.faults.late:
                delay += self.random.expovariate(1.0)
            incarnation = self.rollbacks[source]
            self.schedule(
                self.now + delay, lambda incarnation=incarnation: self._deliver(source, target, content, incarnation)
            )  # type: ignore[misc]

    def _deliver(self, source: NodeName, target: NodeName, content: bytes, incarnation: int) -> None:
        message = decode(content)

        def handle(process: Process, now: Monotonic) -> None:
            if self.rollbacks[source] != incarnation:
                return  # no message stays in flight for as long as a disk replacement takes
            try:
                process.raft.step(source, message, now)
            except RemoteError as error:
                raise AssertionError(f"{target} rejects {message} from {source}: {error}") from error

        self._enqueue(target, handle)

    def _log(self, message: str) -> None:
        self.trace.append(f"{self.now:9.4f}  {message}")
