"""The commands of the scenario language, and their handlers."""

import re
from collections.abc import Callable, Iterable
from typing import cast

import msgspec

from appliance.cluster.raft.messages import TERM_START, Entry
from appliance.cluster.raft.ready import Role
from appliance.common.absence_reasons import Absence
from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic
from appliance.federation.rounds import actions
from appliance.federation.rounds.aggregator_state import AggregationResult
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.rounds.participant_state import OutsideTrainingHours
from appliance.federation.sealed import actions as sealed
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    ModelProposal,
    ModelStoredAck,
    RoundAnnouncement,
    SealingParameters,
)
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Delivery, Rounds
from appliance.protocol.site_work import SiteWork, StudyWork
from tests.simulated.scenarios.harness import (
    Harness,
    Lines,
    Node,
    make_metrics,
    make_study,
    parse_encoding,
    parse_round,
)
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
            max_drop=float(match[8] or 1),
        )
        harness.key_rounds = int(match[6] or 100)
        harness.transfer_s = float(match[9] or 0)
        return []
    if match := re.fullmatch(r"the study has (\d+) rounds", line):
        rounds = msgspec.structs.replace(harness.study.rounds, last=int(match[1]))
        harness.study = msgspec.structs.replace(harness.study, rounds=rounds)
        return []
    if match := re.fullmatch(r"the study has a table of (\d+) columns", line):
        harness.columns = int(match[1])
        return []
    if match := re.fullmatch(r"about the study (\w+)", line):
        harness.subject = match[1]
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
                result = [*handler(harness, node, command_match), *harness.hear_from_leader(node)]
                return harness.render_actions(node, result)
    raise LookupError(f"no such command: {line}")


# --- aggregator events -----------------------------------------------------------------------------------------------


@command(r"leads term (\d+) from (m\w+|nothing)(, whose file is missing)?")
def _lead(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    core = node.core
    head = "m0"
    if match[2] != "nothing":
        head = match[2]
        harness.catch_up(core, head)
    if match[3] is None:
        core.on_model_stored(harness.digest(head), harness.now)

    term = int(match[1])
    result = core.on_role_changed(Role.LEADER, term, node.name, harness.now)
    return result + core.on_entries_committed([Entry(1, term, TERM_START, node.name.encode())], harness.now)


@command(r"steps down")
def _stop(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.on_role_changed(Role.FOLLOWER, node.core.term, None, harness.now)


@command(r"its key (k\w+)(?: of term (\d+))? is ready")
def _key_ready(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    term = int(match[2] or node.core.term)
    return node.core.aggregator.on_key_ready(term, harness.key_id(match[1]), b"k" * 300, harness.now)


@command(r"live peers are (nobody|node.*)")
def _live(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    live = frozenset[str]() if match[1] == "nobody" else frozenset(match[1].split())
    return node.core.on_live_peers_changed(live, harness.now)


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
    return node.core.aggregator.on_collector_event(update, harness.now)


@command(r"has aggregated (m\w+)(?: in term (\d+))?(?:, and its base has accuracy ([\d.]+))?")
def _aggregated(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    term = int(match[2] or node.core.term)
    metrics = None if match[3] is None else make_metrics(float(match[3]))
    stored = node.core.on_model_stored(harness.digest(match[1]), harness.now)
    return stored + node.core.aggregator.on_aggregated(
        term, parse_round(match[1]), AggregationResult(harness.digest(match[1]), metrics), harness.now
    )


@command(r"has evaluated (m\w+): accuracy ([\d.]+)")
def _evaluated(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    result = AggregationResult(harness.digest(match[1]), make_metrics(float(match[2])))
    return node.core.aggregator.on_aggregated(node.core.term, parse_round(match[1]) + 1, result, harness.now)


@command(r"the study (\w+) is started from (m\w+)")
def _start_study(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    study = msgspec.structs.replace(harness.study, name=match[1])
    return harness.start_study(node.core, study, match[2])


@command(r"the study is (paused|resumed)")
def _pause_or_resume(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    change = SetStudyState(harness.subject, "pause" if match[1] == "paused" else "resume")
    return node.core.on_entries_committed([harness.change_entry(change)], harness.now)


@command(r"is asked to roll back to (m\w+)")
def _roll_back(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    try:
        return node.core.roll_back(parse_round(match[1]), harness.now)
    except OperatorError as error:
        return [actions.LogMessage(level="error", text=str(error))]


@command(r"has restored (m\w+) for round (\d+)(?: in term (\d+))?")
def _restored(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    term = int(match[3] or node.core.term)
    stored = node.core.on_model_stored(harness.digest(match[1]), harness.now)
    return stored + node.core.aggregator.on_aggregated(
        term, int(match[2]), AggregationResult(harness.digest(match[1])), harness.now
    )


@command(r"can't aggregate round (\d+): (.*)")
def _failed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.aggregator.on_aggregation_failed(node.core.term, int(match[1]), match[2], harness.now)


@command(r"learns that (\w+) stored (m\w+)(?: of round (\d+))?(?: in term (\d+))?")
def _peer_stored(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    ack = ModelStoredAck(
        int(match[4] or node.core.term), int(match[3] or parse_round(match[2])), harness.digest(match[2])
    )
    return node.core.aggregator.on_stored_ack(match[1], ack, harness.now)


@command(r"its token key of round (\d+) is ready")
def _token_key_ready(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.aggregator.on_collector_event(
        sealed.TokenKeyCreated(harness.token_key(f"t{match[1]}")),
        harness.now,
        for_round=(node.core.term, int(match[1])),
    )


@command(r"learns that (node\d) requests its token of round (\d+)")
def _token_requested(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.aggregator.on_collector_event(
        sealed.TokenRequested(match[1], bytes(256)), harness.now, for_round=(node.core.term, int(match[2]))
    )


@command(r"receives its token of round (\d+)")
def _token(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    token = sealed.TokenReceived(harness.announced_token_key(node, match[1]))
    return node.core.participant.on_submitter_event(token, harness.now)


@command(r"its proposal is rejected")
def _proposal_rejected(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.aggregator.on_proposal_rejected(harness.now)


@command(r"receives part of a model")
def _receive_data(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    node.core.transfer.observe(node.name, harness.now)
    return []


@command(r"is asked to transfer leadership")
def _transfer_leadership(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.resign(harness.now)


@command(r"finds no transferee")
def _transfer_declined(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.on_leadership_transfer_failed(harness.now)


# --- participant events, and events for both roles -------------------------------------------------------------------


@command(r"has stored (m\w+)")
def _stored(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.on_model_stored(harness.digest(match[1]), harness.now)


@command(r"(m\w+) is committed")
def _committed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    if parse_round(match[1]) != node.core.studies.next_round:
        return harness.catch_up(node.core, match[1])
    return harness.commit(node.core, harness.next_model(node.core.studies, match[1], node.core.term))


@command(r"the evaluation of (m\w+) is committed")
def _evaluation_committed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    model = harness.next_model(node.core.studies, match[1], node.core.term)
    return harness.commit(node.core, msgspec.structs.replace(model, version=model.version - 1, is_tally=True))


@command(r"(m\w+) is committed again in round (\d+)")
def _committed_again(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    model = harness.next_model(node.core.studies, match[1], node.core.term)
    rollback = msgspec.structs.replace(model, round=int(match[2]), rolled_back_to=parse_round(match[1]))
    return harness.commit(node.core, rollback)


@command(r"starts with (m\w+|no model)(?: and (u\w+) for round (\d+) on (m\w+))?")
def _starts(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    pending = [] if match[2] is None else [harness.pending_update(match[2], match[3], match[4])]
    node.core = harness.start_core(node.name, pending)
    if match[1] == "no model":
        return []
    result = harness.catch_up(node.core, match[1])
    return result + node.core.on_model_stored(harness.digest(match[1]), harness.now)


@command(r"follows (node\d|nobody)(?: in term (\d+))?")
def _follows(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    leader = None if match[1] == "nobody" else match[1]
    return node.core.on_role_changed(Role.FOLLOWER, int(match[2] or node.core.term), leader, harness.now)


@command(r"receives the key (k\w+)")
def _key_announced(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    node.key = match[1]
    announcement = LeaderKeyAnnouncement(
        "scenario", node.core.leader, node.core.term, harness.key_id(match[1]), b"k" * 300
    )
    return node.core.on_leader_statement(announcement, harness.now, with_body=False)


@command(
    r"learns that round (\d+) is open on (m\w+)(?: under (k\w+))?(?:, (\d+) of (\d+) updates)?(?:, in (\w+))?"
    r"(, to be delivered later)?(, evaluation only|, statistics only)?"
)
def _round_announced(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    announcement = RoundAnnouncement(
        cluster="scenario",
        leader=node.core.leader,
        term=node.core.term,
        round=int(match[1]),
        base_version=parse_round(match[2]),
        base=harness.digest(match[2]),
        study=harness.subject,
        key_id=harness.key_id(match[3] or node.key),
        accepted=int(match[4] or 0),
        expected=int(match[5] or harness.size),
        quorum=harness.study.rounds.quorum or harness.size // 2 + 1,
        deadline_s=harness.study.rounds.deadline_s,
        sealed=SealingParameters(
            harness.announced_token_key(node, match[1]), match[7] is None, parse_encoding(match[6])
        ),
        kind=next(kind for kind, suffix in ROUND_KIND_SUFFIXES.items() if suffix == (match[8] or "")),
    )
    return node.core.on_leader_statement(announcement, harness.now, with_body=False)


@command(r"is asked to store (m\w+)(?: for round (\d+))?(, with its body)?")
def _proposed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    round_ = int(match[2] or parse_round(match[1]))
    proposed = ModelProposal("scenario", node.core.leader, node.core.term, round_, round_, harness.digest(match[1]))
    return node.core.on_leader_statement(proposed, harness.now, with_body=match[3] is not None)


@command(r"can't decrypt the body of (m\w+)")
def _unreadable(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.participant.on_proposal_unreadable(harness.digest(match[1]), harness.now)


@command(r"finds (m\w+) corrupt")
def _damaged(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    node.core.on_models_removed(frozenset({harness.digest(match[1])}))
    return []


@command(r"has trained (u\w+) for round (\d+) on (m\w+)")
def _trained(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.on_trained(harness.pending_update(match[1], match[2], match[3]), harness.now)


@command(r"can't train")
def _training_failed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.on_training_failed(harness.subject, "task", harness.now)


@command(r"learns that (node\d) (can|can't) participate in round (\d+)(?: \((\w+)\))?")
def _participation(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    absence = None if match[2] == "can" else cast(Absence, match[4] or "task")
    return _report(harness, node, match[1], int(match[3]), absence=absence)


@command(r"learns that (all live sites|node.*) ha(?:s|ve) finished round (\d+)")
def _finished(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    """The node's own update is called ``own`` followed by the round's number."""
    core = node.core
    sites = sorted(core.membership.live_members) if match[1] == "all live sites" else match[1].split()
    round_ = int(match[2])

    result = []
    for site in sites:
        if site == node.name:
            base = core.plan_for(harness.subject).base
            update = FinishedUpdate(harness.update_id(f"own{round_}"), harness.subject, round_, base)
            result += core.on_trained(update, harness.now)
        else:
            result += _report(harness, node, site, round_, state="finished")
    return result


def _report(harness: Harness, node: Node, site: str, round_: int, **work: object) -> list[actions.Action]:
    """Deliver a site's report on a round. What it has reported on other studies stays."""
    core = node.core
    after = round_ - 1
    if round_ == core.studies.next_round:
        after = core.plan_for(harness.subject).head.round

    earlier = core.board.reports.get(site, SiteWork(next_round=0))
    studies = earlier.studies | {harness.subject: StudyWork(after=after, **work)}
    return core.on_site_work(site, SiteWork(next_round=round_, studies=studies), harness.now)


@command(r"can't store a model")
def _storing_failed(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.participant.on_store_failed("storage", harness.now)


@command(r"is outside its training hours, until (\d\d:\d\d), in (\d+) s")
def _outside_hours(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    outside_hours = OutsideTrainingHours(match[1], Monotonic(harness.now + float(match[2])))
    return node.core.scheduler.on_hours_changed(outside_hours)


@command(r"is within its training hours")
def _within_hours(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.scheduler.on_hours_changed(None)


@command(r"has stopped training")
def _training_stopped(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    return node.core.on_training_stopped(harness.subject, harness.now)


@command(r"receives a receipt for (u\w+)(?: under (k\w+))?(?:: rejected, (.*))?")
def _receipt(harness: Harness, node: Node, match: re.Match[str]) -> Iterable[actions.Action]:
    update_id, key_id = harness.update_id(match[1]), harness.key_id(match[2] or node.key)
    receipt = sealed.ReceiptReceived(update_id, key_id, accepted=match[3] is None, reason=match[3] or "")
    return node.core.participant.on_submitter_event(receipt, harness.now)
