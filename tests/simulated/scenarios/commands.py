"""The commands of the scenario language, and their handlers."""

import re
from collections.abc import Callable, Iterable
from typing import cast

import msgspec

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Monotonic
from appliance.common.timing import TransferActivity
from appliance.federation.rounds import actions
from appliance.federation.rounds.aggregator_state import AggregationResult
from appliance.federation.rounds.participant_state import OutsideTrainingHours
from appliance.federation.sealed import actions as sealed
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    ModelProposal,
    ModelStoredAck,
    Participation,
    RoundAnnouncement,
    SealingParameters,
    UpdateReady,
)
from appliance.protocol.model_metadata import Metrics, RoundKind
from appliance.protocol.settings import Delivery, Rounds
from tests.simulated.scenarios.harness import Harness, Lines, Node, make_study, parse_encoding, parse_round
from tests.simulated.scenarios.output import ROUND_KIND_SUFFIXES

_CLUSTER = re.compile(
    r"a cluster of (\d+), deadline ([\d.]+) s, interval ([\d.]+) s(?:, quorum (\d+))?"
    r"(?:, window ([\d.]+) s)?(?:, a key for (\d+) rounds)?(?:, in (\w+))?(?:, max drop ([\d.]+))?"
    r"(?:, a transfer takes ([\d.]+) s)?"
)
SAMPLES = 100

Command = Callable[[Harness, Node, re.Match[str]], Iterable[actions.Action]]
_commands: list[tuple[re.Pattern[str], Command]] = []


def command(pattern: str) -> Callable[[Command], Command]:
    """Register a handler for the commands that match ``pattern``."""

    def register(handler: Command) -> Command:
        _commands.append((re.compile(pattern), handler))
        return handler

    return register


def run_command(harness: Harness, line: str) -> Lines:
    """Execute one command, and return its output lines."""
    if match := _CLUSTER.fullmatch(line):
        quorum = None if match[4] is None else int(match[4])
        harness.size = int(match[1])
        harness.study = make_study(
            Rounds(quorum=quorum, deadline_s=float(match[2]), interval_s=float(match[3]), grace_s=0.0),
            Delivery(window_s=float(match[5] or 0), compression=parse_encoding(match[7])),
        )
        harness.key_rounds = int(match[6] or 100)
        harness.max_drop = float(match[8] or 1)
        harness.transfer = TransferActivity()
        harness.transfer.last_message_duration_s, harness.transfer.max_delay_s = (
            float(match[9] or 0),
            float(match[2]) / 2,
        )
        return []
    if match := re.fullmatch(r"the study (\w+) is queued", line):
        harness.next_study = match[1]
        return []
    if line == "tokens are asynchronous":
        harness.async_tokens = True
        return []
    if match := re.fullmatch(r"the best model is (m\w+), accuracy ([\d.]+)", line):
        harness.best = match[1], float(match[2])
        return []
    if match := re.fullmatch(r"after ([\d.]+) s", line):
        return harness.advance(float(match[1]))
    if match := re.fullmatch(r"status of (node\d)", line):
        return harness.status(harness.node(match[1]))
    if match := re.fullmatch(r"(node\d): (.*)", line):
        node = harness.node(match[1])
        for pattern, handler in _commands:
            if command_match := pattern.fullmatch(match[2]):
                return harness.render_actions(node, handler(harness, node, command_match))
    raise LookupError(f"no such command: {line}")


# --- aggregator events -----------------------------------------------------------------------------------------------


@command(r"leads term (\d+) from (m\w+|nothing)(, whose file is missing)?")
def _lead(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    node.term = int(match[1])
    head = None if match[2] == "nothing" else harness.model(match[2])
    plan = harness.plan(head)
    if match[3] is None:
        node.stored.add(harness.digest("m0") if head is None else head.digest)
    return node.aggregator.start(node.term, plan, harness.now)


@command(r"steps down")
def _stop(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.stop(harness.now)


@command(r"its key (k\w+)(?: of term (\d+))? is ready")
def _key_ready(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    term = int(match[2] or node.term)
    return node.aggregator.on_key_ready(term, harness.key_id(match[1]), b"k" * 300, harness.now)


@command(r"live peers are (nobody|node.*)")
def _live(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    live = frozenset[str]() if match[1] == "nobody" else frozenset(match[1].split())
    return node.aggregator.on_live_peers_changed(live, harness.now)


@command(r"decrypts (u\w+)(?: with (\w+))? for round (\d+) on (m\w+)(?:, which (.*))?")
def _update_decrypted(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    token = harness.token(match[2] or f"token of {match[1]}")
    update = UpdateDecrypted(
        harness.handle(match[1]),
        harness.update_id(match[1]),
        token,
        int(match[3]),
        harness.digest(match[4]),
        SAMPLES,
        match[5] or "",
    )
    return node.aggregator.on_collector_event(update, harness.now)


@command(r"has aggregated (m\w+)(?: in term (\d+))?(?:, and its base has accuracy ([\d.]+))?")
def _aggregated(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    term = int(match[2] or node.term)
    metrics = None if match[3] is None else Metrics(float(match[3]), 0.2, 1000)
    node.stored.add(harness.digest(match[1]))
    return node.aggregator.on_aggregated(
        term, parse_round(match[1]), AggregationResult(harness.digest(match[1]), metrics), harness.now
    )


@command(r"has evaluated (m\w+): accuracy ([\d.]+)")
def _evaluated(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    result = AggregationResult(harness.digest(match[1]), Metrics(float(match[2]), 0.2, 1000))
    return node.aggregator.on_aggregated(node.term, parse_round(match[1]) + 1, result, harness.now)


@command(r"switches to the study (\w+), which starts from (m\w+)")
def _switch_study(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return harness.switch_study(node.aggregator, match[1], None, match[2])


@command(r"switches back to the study (\w+) and its model (m\w+) for round (\d+)")
def _switch_study_back(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return harness.switch_study(node.aggregator, match[1], match[2], f"m{match[3]}")


@command(r"is asked to roll back to (m\w+)")
def _roll_back(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.roll_back(harness.model(match[1]), harness.now)


@command(r"has restored (m\w+) for round (\d+)(?: in term (\d+))?")
def _restored(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    term = int(match[3] or node.term)
    node.stored.add(harness.digest(match[1]))
    return node.aggregator.on_aggregated(term, int(match[2]), AggregationResult(harness.digest(match[1])), harness.now)


@command(r"can't aggregate round (\d+): (.*)")
def _failed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_aggregation_failed(node.term, int(match[1]), match[2], harness.now)


@command(r"learns that (\w+) stored (m\w+)(?: of round (\d+))?(?: in term (\d+))?")
def _peer_stored(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    ack = ModelStoredAck(int(match[4] or node.term), int(match[3] or parse_round(match[2])), harness.digest(match[2]))
    return node.aggregator.on_member_message(match[1], ack, harness.now)


@command(r"its token key of round (\d+) is ready")
def _token_key_ready(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_collector_event(
        sealed.TokenKeyCreated(harness.token_key(f"t{match[1]}")), harness.now, for_round=(node.term, int(match[1]))
    )


@command(r"learns that (node\d) requests its token of round (\d+)")
def _token_requested(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    if match[1] not in node.aggregator.membership.members:
        return []
    return node.aggregator.on_collector_event(
        sealed.TokenRequested(match[1], bytes(256)), harness.now, for_round=(node.term, int(match[2]))
    )


@command(r"receives its token of round (\d+)")
def _token(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_submitter_event(sealed.TokenReceived(harness.token_key(f"t{match[1]}")), harness.now)


@command(r"its proposal is rejected")
def _proposal_rejected(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_proposal_rejected(harness.now)


@command(r"receives part of a model")
def _receive_data(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    harness.transfer.observe(harness.transfer.node, harness.now)
    return []


@command(r"is asked to transfer leadership")
def _transfer_leadership(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.begin_leadership_transfer(harness.now)


@command(r"finds no transferee")
def _transfer_declined(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_transfer_declined(harness.now)


# --- participant events, and events for both roles -------------------------------------------------------------------


@command(r"has stored (m\w+)")
def _stored(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    digest = harness.digest(match[1])
    node.stored.add(digest)
    return [
        *node.aggregator.on_model_stored(digest, harness.now),
        *node.participant.on_model_stored(digest, harness.now),
    ]


@command(r"(m\w+) is committed(, the last one of its study|, without column statistics)?")
def _committed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    model = harness.model(match[1], node.term)
    kind: RoundKind = "train" if match[2] is None else "judge" if "last" in match[2] else "describe"
    return harness.committed(node, model, harness.plan(model, kind))


@command(r"the evaluation of (m\w+) is committed, and no study is queued")
def _evaluation_committed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    model = harness.model(match[1], node.term)
    evaluation = msgspec.structs.replace(model, round=model.round + 1, base=model.digest, is_tally=True)
    return harness.committed(node, evaluation, None)


@command(r"(m\w+) is committed again in round (\d+)")
def _committed_again(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    version, old = int(match[2]), harness.model(match[1], node.term)
    base = harness.digest(f"m{version - 1}")
    model = msgspec.structs.replace(old, version=version, round=version, base=base, rolled_back_to=old.version)
    return harness.committed(node, model, harness.plan(model))


@command(r"starts with (m\w+|no model)(?: and (u\w+) for round (\d+) on (m\w+))?")
def _starts(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    pending = None if match[2] is None else harness.pending_update(match[2], match[3], match[4])
    node.stored.clear()
    if match[1] != "no model":
        node.stored.add(harness.digest(match[1]))
    node.participant = harness.participant(pending, node.stored)
    if match[1] == "no model":
        return []
    return node.participant.on_model_committed(harness.model(match[1]), harness.now)


@command(r"follows (node\d|nobody)(?: in term (\d+))?")
def _follows(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    node.leader, node.term = match[1], int(match[2] or node.term)
    return node.participant.on_leader_changed(harness.now)


@command(r"receives the key (k\w+)")
def _key_announced(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    node.key = match[1]
    announcement = LeaderKeyAnnouncement("scenario", node.leader, node.term, harness.key_id(match[1]), b"k" * 300)
    return node.participant.on_key_announcement(announcement, harness.now)


@command(
    r"learns that round (\d+) is open on (m\w+)(?: under (k\w+))?(?:, (\d+) of (\d+) updates)?(?:, in (\w+))?"
    r"(, to be delivered later)?(, evaluation only|, statistics only)?"
)
def _round_announced(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    announcement = RoundAnnouncement(
        cluster="scenario",
        leader=node.leader,
        term=node.term,
        round=int(match[1]),
        base_version=parse_round(match[2]),
        base=harness.digest(match[2]),
        study=harness.study.name,
        key_id=harness.key_id(match[3] or node.key),
        accepted=int(match[4] or 0),
        expected=int(match[5] or harness.size),
        quorum=harness.study.rounds.quorum or harness.size // 2 + 1,
        deadline_s=harness.study.rounds.deadline_s,
        sealed=SealingParameters(harness.token_key(f"t{match[1]}"), match[7] is None, parse_encoding(match[6])),
        kind=next(kind for kind, suffix in ROUND_KIND_SUFFIXES.items() if suffix == (match[8] or "")),
    )
    return node.participant.on_round_announcement(announcement, harness.now)


@command(r"is asked to store (m\w+)(?: for round (\d+))?(, with its body)?")
def _proposed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    round_ = int(match[2] or parse_round(match[1]))
    proposed = ModelProposal("scenario", node.leader, node.term, round_, round_, harness.digest(match[1]))
    return node.participant.on_proposal(proposed, harness.now, with_body=match[3] is not None)


@command(r"can't decrypt the body of (m\w+)")
def _unreadable(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_proposal_unreadable(harness.digest(match[1]), harness.now)


@command(r"finds (m\w+) corrupt")
def _damaged(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    digests = frozenset({harness.digest(match[1])})
    node.stored -= digests
    node.aggregator.on_models_dropped(digests)
    return []


@command(r"has trained (u\w+) for round (\d+) on (m\w+)")
def _trained(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_trained(harness.pending_update(match[1], match[2], match[3]), harness.now)


@command(r"can't train: (.*)")
def _training_failed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_training_failed(match[1], "task", harness.now)


@command(r"learns that (node\d) (can|can't) participate in round (\d+)(?:, term (\d+))?(?: \((\w+)\))?")
def _participation(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    absence = None if match[2] == "can" else cast(Absence, match[5] or "task")
    message = Participation(int(match[4] or node.term), int(match[3]), absence)
    return node.aggregator.on_member_message(match[1], message, harness.now)


@command(r"learns that (node\d) has finished round (\d+)")
def _finished(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_member_message(match[1], UpdateReady(node.term, int(match[2])), harness.now)


@command(r"can't store a model")
def _storing_failed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_store_failed("storage", harness.now)


@command(r"is outside its training hours, until (\d\d:\d\d), in (\d+) s")
def _outside_hours(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_hours_changed(
        OutsideTrainingHours(match[1], Monotonic(harness.now + float(match[2]))), harness.now
    )


@command(r"is within its training hours")
def _within_hours(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_hours_changed(None, harness.now)


@command(r"has stopped training")
def _training_stopped(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_training_stopped(harness.now)


@command(r"receives a receipt for (u\w+)(?: under (k\w+))?(?:: rejected, (.*))?")
def _receipt(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    update_id, key_id = harness.update_id(match[1]), harness.key_id(match[2] or node.key)
    receipt = sealed.ReceiptReceived(update_id, key_id, accepted=match[3] is None, reason=match[3] or "")
    return node.participant.on_submitter_event(receipt, harness.now)
