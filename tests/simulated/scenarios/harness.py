"""The scenario harness: the nodes of one cluster, each with its own ``NodeCore``.

Scripts use symbolic names: ``m4`` is the model of round 4 (``m4b`` a different one), ``u1`` an update, and ``k1`` a
leader's key. The study is called ``digits``, and all members have approved it. No messages pass between the nodes: a
node receives only what the script delivers to it. The exception is the leader's report that a follower's log is
current, which arrives after each command and each second.
"""

import hashlib
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import get_args

import msgspec

from appliance.cluster.raft.messages import Entry
from appliance.common.ids import Digest, Monotonic, NodeName, StudyName, compute_digest, short_digest
from appliance.federation.exchanges import create_collector, create_submitters
from appliance.federation.rounds import actions as do
from appliance.federation.rounds import aggregator_waits
from appliance.federation.rounds.core import NodeCore
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.sealed import actions as sealed
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.participant_waits import participant_wait
from appliance.protocol.model_metadata import Encoding, GlobalModel, Metrics, RoundTimes
from appliance.protocol.operator_requests import Change, CommittedChange, SetApproval, StartStudy
from appliance.protocol.settings import Aggregation, Consensus, Delivery, Privacy, Rounds
from appliance.protocol.site_work import LeaderState, SiteWork
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.task_types.registry import task_type
from tests.simulated.scenarios.output import WORKING, format_action, format_wait, format_work

MAX_LISTED_TIMES = 8
ENDLESS_PERIOD_S = 1e9
NO_WINDOW = Delivery(window_s=0.0)

Lines = Sequence[str]


@dataclass
class Node:
    """One node's core, the key that the script gave it last, and the report that the output has shown last."""

    core: NodeCore
    key: str = "k1"
    shown_work: tuple[str, list[int]] = field(default_factory=lambda: (WORKING, []))

    @property
    def name(self) -> NodeName:
        return self.core.node


@dataclass
class Harness:
    """All nodes of a script, their shared clock, and the symbolic names.

    Attributes:
        study: the settings with which each node's first study starts.
        subject: the study to which the commands refer.
    """

    now: Monotonic = field(default_factory=lambda: Monotonic(1000.0))
    names: dict[object, str] = field(default_factory=dict)
    nodes: dict[NodeName, Node] = field(default_factory=dict)
    size: int = 5
    study: Study = field(default_factory=lambda: make_study(Rounds(deadline_s=60.0, interval_s=10.0, grace_s=0.0)))
    subject: StudyName = "digits"
    columns: int = 0
    transfer_s: float = 0.0
    key_rounds: int = 100
    best: tuple[str, float] | None = None
    async_tokens: bool = False
    _request_ids: Iterator[int] = field(default_factory=itertools.count)

    # --- time and state ----------------------------------------------------------------------------------------------

    def advance(self, seconds: float) -> Lines:
        """Tick all nodes once a second. Repeated output lines are merged into one, prefixed with their times."""
        begin, times = self.now, dict[str, list[float]]()
        while self.now < begin + seconds:
            self.now = Monotonic(min(self.now + 1.0, begin + seconds))
            for node in self.nodes.values():
                actions = [*self.hear_from_leader(node), *node.core.tick(self.now)]
                for line in self.render_actions(node, actions):
                    times.setdefault(line, []).append(self.now - begin)
        return [f"{_format_times(at)} {line}" for line, at in times.items()]

    def hear_from_leader(self, node: Node) -> list[do.Action]:
        """Tell a follower that it has applied all that its leader has."""
        core = node.core
        if core.leader is None or core.leader == node.name:
            return []
        state = LeaderState(term=core.term, applied_index=0, begins_in_s={})
        return core.on_site_work(core.leader, SiteWork(next_round=core.studies.next_round, leader=state), self.now)

    def status(self, node: Node) -> Lines:
        both = (
            ("aggregator", aggregator_waits.wait_reason(node.core.aggregator)),
            ("participant", participant_wait(node.core, self.now)),
        )
        return [f"{node.name} {role}: {self._substitute_names(format_wait(wait, self.now))}" for role, wait in both]

    def render_actions(self, node: Node, actions: Iterable[do.Action]) -> Lines:
        lines: list[str] = []
        for action in actions:
            if isinstance(action, do.RemoveModels):
                continue
            if isinstance(action, do.SendWork):
                lines += self._render_work(node, action.report)
                continue

            follow_up = self._complete_token_action(node, action)
            if not isinstance(action, sealed.RequestToken) or follow_up is None:
                lines.append(f"{node.name}: {self._substitute_names(format_action(action, self._name))}")
            lines += self.render_actions(node, follow_up or [])
        return lines

    def _render_work(self, node: Node, report: SiteWork) -> Lines:
        """Show a site's report only if the state of its work, or its round, has changed."""
        work = format_work(report)
        rounds = [each.after for each in report.studies.values()]
        if (work, rounds) == node.shown_work:
            return []
        node.shown_work = work, rounds
        return [f"{node.name}: reports that it {work}"]

    def _complete_token_action(self, node: Node, action: do.Action) -> Iterable[do.Action] | None:
        """Complete token operations immediately, unless the script has made them asynchronous."""
        if self.async_tokens:
            return None
        if isinstance(action, sealed.StartCollecting):
            round_ = action.plan.round
            return node.core.aggregator.on_collector_event(
                sealed.TokenKeyCreated(self.token_key(f"t{round_}")), self.now, for_round=(action.term, round_)
            )
        if isinstance(action, sealed.RequestToken):
            return node.core.participant.on_submitter_event(sealed.TokenReceived(action.token_key), self.now)
        return None

    def _substitute_names(self, text: str) -> str:
        """Replace abbreviated digests in a message with their symbolic names."""
        for digest, name in self.names.items():
            if isinstance(digest, str):
                text = text.replace(short_digest(digest), name)
        return text

    # --- nodes and their logs ----------------------------------------------------------------------------------------

    def node(self, name: NodeName) -> Node:
        if name not in self.nodes:
            self.nodes[name] = Node(self.start_core(name))
        return self.nodes[name]

    def start_core(self, name: NodeName, pending: Iterable[FinishedUpdate] = ()) -> NodeCore:
        """Return a core that has no model, and whose log has only the approved study."""
        core = NodeCore(
            node=name,
            cluster="scenario",
            members=frozenset(f"node{number}" for number in range(self.size)),
            consensus=Consensus(engine="raftos", period_s=ENDLESS_PERIOD_S),
            key_rounds=self.key_rounds,
            term=0,
            pending_updates=pending,
            stored=frozenset(),
            now=self.now,
            create_collector=create_collector,
            create_submitters=create_submitters,
            task_traits=task_type,
        )
        core.studies.protocol = PROTOCOL_VERSION
        core.transfer.last_message_duration_s = self.transfer_s
        self.start_study(core, self.study, "m0")
        return core

    def start_study(self, core: NodeCore, study: Study, initial: str) -> list[do.Action]:
        """Commit a study and the approvals of all members. The actions omit the messages that log this."""
        entries = [self.change_entry(StartStudy(study, InitialModel(self.digest(initial), columns=self.columns)))]
        approval = SetApproval(study.name, study.digest, approves=True)
        entries += [self.change_entry(approval, by=member) for member in sorted(core.membership.members)]
        actions = core.on_entries_committed(entries, self.now)
        return [action for action in actions if not isinstance(action, do.LogMessage)]

    def change_entry(self, change: Change, by: NodeName = "node0") -> Entry:
        request_id = next(self._request_ids).to_bytes(16)
        return Entry(1, 1, "data", msgspec.msgpack.encode(CommittedChange(request_id, by, 0.0, change)))

    def next_model(self, studies: Studies, name: str, term: int) -> GlobalModel:
        """Return the entry that makes a model the head of its study in the next round."""
        plan = studies.build_plan(studies.by_name[self.subject])
        head = plan.head
        judged = None
        if head is not None and self.best is not None and head.digest == self.digest(self.best[0]):
            judged = make_metrics(self.best[1])
        return GlobalModel(
            study=self.subject,
            version=0 if head is None else head.version + 1,
            round=plan.round,
            term=term,
            leader="node0",
            digest=self.digest(name),
            base=None if head is None else head.digest,
            members=self.size,
            updates=3,
            samples=300,
            committed_at=0.0,
            judged=judged,
            times=RoundTimes(0.0, self.transfer_s),
        )

    def commit(self, core: NodeCore, *models: GlobalModel) -> list[do.Action]:
        entries = [Entry(1, core.term, "data", msgspec.msgpack.encode(model)) for model in models]
        return core.on_entries_committed(entries, self.now)

    def catch_up(self, core: NodeCore, head: str) -> list[do.Action]:
        """Commit the models that a node's log lacks, up to ``head``, in one batch."""
        studies = Studies.decode(core.snapshot())
        models = []
        while studies.next_round <= parse_round(head):
            model = self.next_model(studies, f"m{studies.next_round}", core.term)
            assert studies.apply_model(model)
            models.append(model)
        return self.commit(core, *models)

    # --- names -------------------------------------------------------------------------------------------------------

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

    def announced_token_key(self, node: Node, round_: str) -> bytes:
        """Return the key that signs a round's tokens under the leader's key that a node has received last."""
        suffix = "" if node.key == "k1" else node.key
        return self.token_key(f"t{round_}{suffix}")

    def token(self, name: str) -> bytes:
        """Return the id of a named token; ``nothing`` means no token."""
        return b"" if name == "nothing" else self._identifier(name, 32)

    def _identifier(self, name: str, size: int) -> bytes:
        identifier = hashlib.sha256(name.encode()).digest()[:size]
        self.names[identifier] = name
        return identifier

    def pending_update(self, name: str, round_: str, base: str) -> FinishedUpdate:
        return FinishedUpdate(self.update_id(name), self.subject, int(round_), self.digest(base))

    def handle(self, update: str) -> int:
        """Return a new handle for a decrypted update."""
        handle = len(self.names) + 1
        self.names[handle] = update
        return handle


def make_study(rounds: Rounds, delivery: Delivery = NO_WINDOW, max_drop: float = 1.0) -> Study:
    privacy = Privacy("sealed", trusted_sites=True)
    return Study(
        "digits", rounds=rounds, delivery=delivery, privacy=privacy, aggregation=Aggregation(most_drop=max_drop)
    )


def make_metrics(accuracy: float) -> Metrics:
    """Return metrics whose loss rises as the accuracy falls, as a rollback requires."""
    return Metrics(accuracy, 1.0 - accuracy, 1000)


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
