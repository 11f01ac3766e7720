"""The commands of the scenario language, and their handlers."""

import re
from collections.abc import Callable, Iterable
from typing import cast

import msgspec

from appliance.common.absence import Absence
from appliance.common.ids import Monotonic
from appliance.common.model_metadata import Metrics, RoundKind
from appliance.common.settings import Delivery, Rounds
from appliance.exchange.sealed import actions as sealed
from appliance.exchange.sealed.actions import UpdateDecrypted
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    ModelProposal,
    ModelStoredAck,
    Participation,
    RoundAnnouncement,
    SealingParameters,
    UpdateReady,
)
from appliance.rounds import actions
from appliance.rounds.aggregator_state import AggregationResult
from appliance.rounds.participant_state import OutsideTrainingHours
from appliance.rounds.timing import TransferTimeEstimate
from tests.scenarios.harness import Lines, Node, Stage, encoding_of, round_of, study_of
from tests.scenarios.output import WITHOUT_TRAINING

_CLUSTER = re.compile(
    r"a cluster of (\d+), deadline ([\d.]+) s, interval ([\d.]+) s(?:, quorum (\d+))?"
    r"(?:, window ([\d.]+) s)?(?:, a key for (\d+) rounds)?(?:, in (\w+))?(?:, max drop ([\d.]+))?"
    r"(?:, a transfer takes ([\d.]+) s)?"
)
SAMPLES = 100

Command = Callable[[Stage, Node, re.Match[str]], Iterable[actions.Action]]
_commands: list[tuple[re.Pattern[str], Command]] = []


def command(pattern: str) -> Callable[[Command], Command]:
    """Register a handler for the commands that match ``pattern``."""

    def register(play: Command) -> Command:
        _commands.append((re.compile(pattern), play))
        return play

    return register


def play(stage: Stage, line: str) -> Lines:
    """Execute one command, and return its output lines."""
    if found := _CLUSTER.fullmatch(line):
        quorum = None if found[4] is None else int(found[4])
        stage.size = int(found[1])
        stage.study = study_of(
            Rounds(quorum=quorum, deadline_s=float(found[2]), interval_s=float(found[3])),
            Delivery(window_s=float(found[5] or 0), compression=encoding_of(found[7])),
        )
        stage.key_rounds = int(found[6] or 100)
        stage.most_drop = float(found[8] or 1)
        stage.transfer = TransferTimeEstimate(int(float(found[9] or 0) * 2**23))
        return []
    if found := re.fullmatch(r"the study (\w+) is queued", line):
        stage.next_study = found[1]
        return []
    if line == "tokens are asynchronous":
        stage.tokens_are_slow = True
        return []
    if found := re.fullmatch(r"the best model is (m\w+), accuracy ([\d.]+)", line):
        stage.best = found[1], float(found[2])
        return []
    if found := re.fullmatch(r"after ([\d.]+) s", line):
        return stage.after(float(found[1]))
    if found := re.fullmatch(r"status of (node\d)", line):
        return stage.status(stage.node(found[1]))
    if found := re.fullmatch(r"(node\d): (.*)", line):
        node = stage.node(found[1])
        for pattern, act in _commands:
            if sentence := pattern.fullmatch(found[2]):
                return stage.told(node, act(stage, node, sentence))
    raise LookupError(f"no such command: {line}")


# --- aggregator events -----------------------------------------------------------------------------------------------


@command(r"leads term (\d+) from (m\w+|nothing)(, whose file is missing)?")
def _lead(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    node.term = int(said[1])
    head = None if said[2] == "nothing" else stage.model(said[2])
    agenda = stage.agenda(head)
    if said[3] is None:
        node.stored.add(stage.digest("m0") if head is None else head.digest)
    return node.aggregator.start(node.term, agenda, stage.now)


@command(r"steps down")
def _stop(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.stop(stage.now)


@command(r"its key (k\w+)(?: of term (\d+))? is ready")
def _key_made(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    term = int(said[2] or node.term)
    return node.aggregator.on_key_ready(term, stage.key_id(said[1]), b"k" * 300, stage.now)


@command(r"live peers are (nobody|node.*)")
def _live(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    live = frozenset[str]() if said[1] == "nobody" else frozenset(said[1].split())
    return node.aggregator.on_live_peers_changed(live, stage.now)


@command(r"decrypts (u\w+)(?: with (\w+))? for round (\d+) on (m\w+)(?:, which (.*))?")
def _opens_update(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    token = stage.token(said[2] or f"token of {said[1]}")
    update = UpdateDecrypted(
        stage.handle(said[1]),
        stage.update_id(said[1]),
        token,
        int(said[3]),
        stage.digest(said[4]),
        SAMPLES,
        said[5] or "",
    )
    return node.aggregator.on_collector_event(update, stage.now)


@command(r"has aggregated (m\w+)(?: in term (\d+))?(?:, and its base has accuracy ([\d.]+))?")
def _made(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    term = int(said[2] or node.term)
    judged = None if said[3] is None else Metrics(float(said[3]), 0.2, 1000)
    node.stored.add(stage.digest(said[1]))
    return node.aggregator.on_aggregated(
        term, round_of(said[1]), AggregationResult(stage.digest(said[1]), judged), stage.now
    )


@command(r"has evaluated (m\w+): accuracy ([\d.]+)")
def _judged(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    made = AggregationResult(stage.digest(said[1]), Metrics(float(said[2]), 0.2, 1000))
    return node.aggregator.on_aggregated(node.term, round_of(said[1]) + 1, made, stage.now)


@command(r"switches to the study (\w+), which starts from (m\w+)")
def _turns(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return stage.turn(node.aggregator, said[1], None, said[2])


@command(r"switches back to the study (\w+) and its model (m\w+) for round (\d+)")
def _turns_back(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return stage.turn(node.aggregator, said[1], said[2], f"m{said[3]}")


@command(r"is asked to roll back to (m\w+)")
def _roll_back(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.roll_back(stage.model(said[1]), stage.now)


@command(r"has restored (m\w+) for round (\d+)(?: in term (\d+))?")
def _brought_back(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    term = int(said[3] or node.term)
    node.stored.add(stage.digest(said[1]))
    return node.aggregator.on_aggregated(term, int(said[2]), AggregationResult(stage.digest(said[1])), stage.now)


@command(r"can't aggregate round (\d+): (.*)")
def _failed(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_aggregation_failed(node.term, int(said[1]), said[2], stage.now)


@command(r"learns that (\w+) stored (m\w+)(?: of round (\d+))?(?: in term (\d+))?")
def _peer_stored(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    answer = ModelStoredAck(int(said[4] or node.term), int(said[3] or round_of(said[2])), stage.digest(said[2]))
    return node.aggregator.on_member_message(said[1], answer, stage.now)


@command(r"its token key of round (\d+) is ready")
def _begun(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_collector_event(
        sealed.TokenKeyCreated(stage.token_key(f"t{said[1]}")), stage.now, for_round=(node.term, int(said[1]))
    )


@command(r"learns that (node\d) requests its token of round (\d+)")
def _token_wanted(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    if said[1] not in node.aggregator.membership.members:
        return []
    return node.aggregator.on_collector_event(
        sealed.TokenRequested(said[1], bytes(256)), stage.now, for_round=(node.term, int(said[2]))
    )


@command(r"receives its token of round (\d+)")
def _token(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_submitter_event(sealed.TokenReceived(stage.token_key(f"t{said[1]}")), stage.now)


@command(r"its proposal is rejected")
def _proposal_refused(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_proposal_rejected(stage.now)


@command(r"is asked to transfer leadership")
def _hand_over(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.begin_leadership_transfer(stage.now)


@command(r"finds no transferee")
def _declined(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_transfer_declined(stage.now)


# --- participant events, and events for both roles -------------------------------------------------------------------


@command(r"has stored (m\w+)")
def _stored(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    digest = stage.digest(said[1])
    node.stored.add(digest)
    return [*node.aggregator.on_model_stored(digest, stage.now), *node.participant.on_model_stored(digest, stage.now)]


@command(r"(m\w+) is committed(, the last one of its study|, without column statistics)?")
def _committed(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    model = stage.model(said[1], node.term)
    kind: RoundKind = "train" if said[2] is None else "judge" if "last" in said[2] else "describe"
    return stage.committed(node, model, stage.agenda(model, kind))


@command(r"the evaluation of (m\w+) is committed, and no study is queued")
def _tally_committed(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    model = stage.model(said[1], node.term)
    tally = msgspec.structs.replace(model, round=model.round + 1, base=model.digest, is_tally=True)
    return stage.committed(node, tally, None)


@command(r"(m\w+) is committed again in round (\d+)")
def _committed_again(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    version, old = int(said[2]), stage.model(said[1], node.term)
    base = stage.digest(f"m{version - 1}")
    model = msgspec.structs.replace(old, version=version, round=version, base=base, rolled_back_to=old.version)
    return stage.committed(node, model, stage.agenda(model))


@command(r"starts with (m\w+|no model)(?: and (u\w+) for round (\d+) on (m\w+))?")
def _starts(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    kept = None if said[2] is None else stage.kept(said[2], said[3], said[4])
    node.stored.clear()
    if said[1] != "no model":
        node.stored.add(stage.digest(said[1]))
    node.participant = stage.participant(kept, node.stored)
    if said[1] == "no model":
        return []
    return node.participant.on_model_committed(stage.model(said[1]), stage.now)


@command(r"follows (node\d|nobody)(?: in term (\d+))?")
def _follows(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    node.leader, node.term = said[1], int(said[2] or node.term)
    return node.participant.on_leader_changed(stage.now)


@command(r"receives the key (k\w+)")
def _hears_key(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    node.key = said[1]
    announcement = LeaderKeyAnnouncement("scenario", node.leader, node.term, stage.key_id(said[1]), b"k" * 300)
    return node.participant.on_key_announcement(announcement, stage.now)


@command(
    r"learns that round (\d+) is open on (m\w+)(?: under (k\w+))?(?:, (\d+) of (\d+) updates)?(?:, in (\w+))?"
    r"(, to be delivered later)?(, evaluation only|, statistics only)?"
)
def _hears_opening(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    opening = RoundAnnouncement(
        cluster="scenario",
        leader=node.leader,
        term=node.term,
        round=int(said[1]),
        base_version=round_of(said[2]),
        base=stage.digest(said[2]),
        study=stage.study.name,
        key_id=stage.key_id(said[3] or node.key),
        accepted=int(said[4] or 0),
        expected=int(said[5] or stage.size),
        quorum=stage.study.rounds.quorum or stage.size // 2 + 1,
        deadline_s=stage.study.rounds.deadline_s,
        sealed=SealingParameters(stage.token_key(f"t{said[1]}"), said[7] is None, encoding_of(said[6])),
        kind=next(kind for kind, words in WITHOUT_TRAINING.items() if words == (said[8] or "")),
    )
    return node.participant.on_round_announcement(opening, stage.now)


@command(r"is asked to store (m\w+)(?: for round (\d+))?(, with its body)?")
def _proposed(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    round_ = int(said[2] or round_of(said[1]))
    proposed = ModelProposal("scenario", node.leader, node.term, round_, round_, stage.digest(said[1]))
    return node.participant.on_proposal(proposed, stage.now, with_body=said[3] is not None)


@command(r"can't decrypt the body of (m\w+)")
def _unreadable(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_proposal_unreadable(stage.digest(said[1]), stage.now)


@command(r"finds (m\w+) corrupt")
def _damaged(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    digests = frozenset({stage.digest(said[1])})
    node.stored -= digests
    node.aggregator.on_models_dropped(digests)
    return []


@command(r"has trained (u\w+) for round (\d+) on (m\w+)")
def _trained(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_trained(stage.kept(said[1], said[2], said[3]), stage.now)


@command(r"can't train: (.*)")
def _training_failed(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_training_failed(said[1], "task", stage.now)


@command(r"learns that (node\d) (can|can't) participate in round (\d+)(?:, term (\d+))?(?: \((\w+)\))?")
def _participation(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    absence = None if said[2] == "can" else cast(Absence, said[5] or "task")
    message = Participation(int(said[4] or node.term), int(said[3]), absence)
    return node.aggregator.on_member_message(said[1], message, stage.now)


@command(r"learns that (node\d) has finished round (\d+)")
def _finished(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.aggregator.on_member_message(said[1], UpdateReady(node.term, int(said[2])), stage.now)


@command(r"can't store a model")
def _storing_failed(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_store_failed("storage", stage.now)


@command(r"is outside its training hours, until (\d\d:\d\d), in (\d+) s")
def _closed(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_hours_changed(
        OutsideTrainingHours(said[1], Monotonic(stage.now + float(said[2]))), stage.now
    )


@command(r"is within its training hours")
def _open(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_hours_changed(None, stage.now)


@command(r"has stopped training")
def _training_stopped(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    return node.participant.on_training_stopped(stage.now)


@command(r"receives a receipt for (u\w+)(?: under (k\w+))?(?:: rejected, (.*))?")
def _receipt(stage: Stage, node: Node, said: re.Match[str]) -> Iterable[actions.Action]:
    update_id, key_id = stage.update_id(said[1]), stage.key_id(said[2] or node.key)
    came = sealed.ReceiptReceived(update_id, key_id, accepted=said[3] is None, reason=said[3] or "")
    return node.participant.on_submitter_event(came, stage.now)
