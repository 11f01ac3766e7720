"""The scenario harness: the nodes of one cluster, each with an aggregator core and a participant core.

Scripts use symbolic names: ``m4`` is the model of round 4 (``m4b`` a different one), ``u1`` an update, and ``k1`` a
leader's key. The study is called ``digits`` until a leader switches to another one. No messages pass between the
nodes: a node receives only what the script delivers to it.
"""

import hashlib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import get_args

import msgspec

from appliance.common.ids import Digest, Monotonic, NodeName, StudyName, compute_digest, short_digest
from appliance.common.timing import TransferActivity
from appliance.federation.exchanges import create_collector, create_submitters
from appliance.federation.rounds import actions as do
from appliance.federation.rounds import aggregator_waits
from appliance.federation.rounds.aggregator import Aggregator
from appliance.federation.rounds.aggregator_state import AggregatorPhase, RollbackTarget
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.rounds.participant import Participant
from appliance.federation.sealed import actions as sealed
from appliance.federation.studies.best_model import EvaluatedModel
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.messages import ModelStoredAck
from appliance.protocol.model_metadata import Encoding, GlobalModel, RoundKind, RoundTimes
from appliance.protocol.settings import Delivery, Privacy, Rounds
from appliance.protocol.study import InitialModel, Study
from tests.simulated.scenarios.output import format_action, format_wait

MAX_LISTED_TIMES = 8

Lines = Sequence[str]


@dataclass
class Node:
    """One node's two cores, and the leader, term and key that the script gave it last."""

    name: NodeName
    aggregator: Aggregator
    participant: Participant
    stored: set[Digest]
    leader: NodeName = "node0"
    term: int = 0
    key: str = "k1"


@dataclass
class Harness:
    """All nodes of a script, their shared clock, and the symbolic names."""

    now: Monotonic = field(default_factory=lambda: Monotonic(1000.0))
    names: dict[object, str] = field(default_factory=dict)
    nodes: dict[NodeName, Node] = field(default_factory=dict)
    size: int = 5
    study: Study = field(default_factory=lambda: make_study(Rounds(deadline_s=60.0, interval_s=10.0, grace_s=0.0)))
    transfer: TransferActivity = field(default_factory=TransferActivity)
    key_rounds: int = 100
    max_drop: float = 1.0
    best: tuple[str, float] | None = None
    next_study: StudyName | None = None
    async_tokens: bool = False

    # --- time and state ----------------------------------------------------------------------------------------------

    def advance(self, seconds: float) -> Lines:
        """Tick all nodes once a second. Repeated output lines are merged into one, prefixed with their times."""
        begin, times = self.now, dict[str, list[float]]()
        while self.now < begin + seconds:
            self.now = Monotonic(min(self.now + 1.0, begin + seconds))
            for node in self.nodes.values():
                actions = [*self._peer_responses(node.aggregator), *self._switch_if_blocked(node.aggregator)]
                actions += [*node.aggregator.tick(self.now), *node.participant.tick(self.now)]
                for line in self.render_actions(node, actions):
                    times.setdefault(line, []).append(self.now - begin)
        return [f"{_format_times(at)} {line}" for line, at in times.items()]

    def _peer_responses(self, aggregator: Aggregator) -> Iterable[do.Action]:
        """Send an irrelevant message from each live peer, which only shows the aggregator that the peer responds."""
        live, current = aggregator.membership.live_peers, aggregator.current_round
        if aggregator.phase is AggregatorPhase.COLLECTING and current is not None:
            for peer in sorted(live):
                yield from aggregator.on_member_message(
                    peer, ModelStoredAck(aggregator._term, current.round, "another"), self.now
                )

    def _switch_if_blocked(self, aggregator: Aggregator) -> Iterable[do.Action]:
        """Switch to the queued study if the current one is blocked, and enough sites are up for another."""
        membership = aggregator.membership
        is_possible = self.next_study and aggregator.plan and len(membership.live_members) >= membership.quorum
        if is_possible and aggregator_waits.stall_reason(aggregator, self.now):
            name, self.next_study = self.next_study, None
            yield from self.switch_study(aggregator, name, None, f"m{aggregator.plan.round}{name}")

    def status(self, node: Node) -> Lines:
        both = (
            ("aggregator", aggregator_waits.wait_reason(node.aggregator)),
            ("participant", node.participant.wait_reason),
        )
        return [f"{node.name} {role}: {self._substitute_names(format_wait(wait, self.now))}" for role, wait in both]

    def render_actions(self, node: Node, actions: Iterable[do.Action]) -> Lines:
        lines: list[str] = []
        for action in actions:
            follow_up = self._complete_token_action(node, action)
            if not isinstance(action, sealed.RequestToken) or follow_up is None:
                lines.append(f"{node.name}: {self._substitute_names(format_action(action, self._name))}")
            lines += self.render_actions(node, follow_up or [])
        return lines

    def _complete_token_action(self, node: Node, action: do.Action) -> Iterable[do.Action] | None:
        """Complete token operations immediately, unless the script has made them asynchronous."""
        if self.async_tokens:
            return None
        if isinstance(action, sealed.StartCollecting):
            round_ = action.plan.round
            return node.aggregator.on_collector_event(
                sealed.TokenKeyCreated(self.token_key(f"t{round_}")), self.now, for_round=(action.term, round_)
            )
        if isinstance(action, sealed.RequestToken):
            return node.participant.on_submitter_event(sealed.TokenReceived(action.token_key), self.now)
        return None

    def _substitute_names(self, text: str) -> str:
        """Replace abbreviated digests in a message with their symbolic names."""
        for digest, name in self.names.items():
            if isinstance(digest, str):
                text = text.replace(short_digest(digest), name)
        return text

    # --- names -------------------------------------------------------------------------------------------------------

    def node(self, name: NodeName) -> Node:
        if name not in self.nodes:
            members = frozenset(f"node{number}" for number in range(self.size))
            stored: set[Digest] = set()
            aggregator = Aggregator(
                name,
                "scenario",
                members,
                stored,
                transfer=self.transfer,
                key_rounds=self.key_rounds,
                rollback_for_metrics=self._rollback_target,
                collector_factory=create_collector,
            )
            self.nodes[name] = Node(name, aggregator, self.participant(None, stored), stored)
        return self.nodes[name]

    def participant(self, pending: FinishedUpdate | None, stored: set[Digest]) -> Participant:
        """Return a participant that starts from the given persistent state."""
        participant = Participant(
            [pending] if pending else [],
            stored,
            self.now,
            transfer=self.transfer,
            submitters=create_submitters(self.transfer),
        )
        participant.set_study(self.study)
        return participant

    def plan(self, head: GlobalModel | None, kind: RoundKind = "train") -> RoundPlan:
        """Return the plan for the round after ``head``."""
        round_ = 0 if head is None else head.round + 1
        return RoundPlan(self.study, InitialModel(self.digest("m0")), head, round_, kind)

    def switch_study(
        self, aggregator: Aggregator, study: StudyName, head: str | None, first: str
    ) -> Iterable[do.Action]:
        """Switch the aggregator to another study; the next round is that of the model ``first``."""
        self.study = msgspec.structs.replace(self.study, name=study)
        newest = None if head is None else self.model(head)
        plan = RoundPlan(self.study, InitialModel(self.digest(first)), newest, parse_round(first))
        return aggregator.switch_study(plan, self.now)

    def _rollback_target(self, head: EvaluatedModel) -> RollbackTarget | None:
        if self.best is None or self.best[1] - head.metrics.accuracy <= self.max_drop:
            return None
        return RollbackTarget(self.model(self.best[0]), "it was better")

    def committed(self, node: Node, model: GlobalModel, plan: RoundPlan | None) -> Iterable[do.Action]:
        """Notify both of a node's cores of a committed model, and its aggregator of the next plan."""
        return [
            *node.aggregator.on_model_committed(model, plan, self.now),
            *node.participant.on_model_committed(model, self.now),
        ]

    def _name(self, value: object) -> str:
        return self.names[value]

    def digest(self, name: str) -> Digest:
        digest = compute_digest(name.encode())
        self.names[digest] = name
        return digest

    def update_id(self, name: str) -> bytes:
        return self._identifier(name, 16)

    def key_id(self, name: str) -> bytes:
        return self._identifier(name, 32)

    def token_key(self, name: str) -> bytes:
        key = hashlib.shake_256(name.encode()).digest(256)
        self.names[key] = name
        return key

    def token(self, name: str) -> bytes:
        """Return the id of a named token; ``nothing`` means no token."""
        return b"" if name == "nothing" else self._identifier(name, 32)

    def _identifier(self, name: str, size: int) -> bytes:
        identifier = hashlib.sha256(name.encode()).digest()[:size]
        self.names[identifier] = name
        return identifier

    def pending_update(self, name: str, round_: str, base: str) -> FinishedUpdate:
        return FinishedUpdate(self.update_id(name), self.study.name, int(round_), self.digest(base))

    def model(self, name: str, term: int = 1) -> GlobalModel:
        """Return the lineage entry for a model name: ``m4`` belongs to round 4, and is based on ``m3``."""
        round_ = parse_round(name)
        base = self.digest(f"m{round_ - 1}") if round_ else None
        model = GlobalModel(self.study.name, round_, round_, term, "node0", self.digest(name), base, 5, 3, 300, 0.0)
        return msgspec.structs.replace(model, times=RoundTimes(0.0, self.transfer.last_message_duration_s))

    def handle(self, update: str) -> int:
        """Return a new handle for a decrypted update."""
        handle = len(self.names) + 1
        self.names[handle] = update
        return handle


def make_study(rounds: Rounds, delivery: Delivery = Delivery(window_s=0.0)) -> Study:  # noqa: B008 - frozen
    return Study("digits", rounds=rounds, delivery=delivery, privacy=Privacy("sealed", trusted_sites=True))


def parse_round(model: str) -> int:
    match = re.match(r"m(\d+)", model)
    if match is None:
        raise LookupError(f"{model} is not a model name such as m4")
    return int(match[1])


def parse_encoding(word: str | None) -> Encoding:
    """Return the named encoding; float32 by default."""
    encoding = next((each for each in get_args(Encoding) if each == (word or "float32")), None)
    if encoding is None:
        raise LookupError(f"{word} is not an encoding")
    return encoding  # type: ignore[no-any-return]


def _format_times(times: list[float]) -> str:
    if len(times) > MAX_LISTED_TIMES:
        return f"+{times[0]:g} to +{times[-1]:g} s, {len(times)} times,"
    return f"{' '.join(f'+{at:g}' for at in times)} s"
