"""Formatting of the cores' actions and wait reasons as scenario output."""

from collections.abc import Callable

from appliance.common.absence_reasons import format_names, format_participation
from appliance.federation.rounds import actions
from appliance.federation.sealed import actions as sealed
from appliance.protocol.messages import (
    LeaderKeyAnnouncement,
    LeaderStatement,
    ModelStoredAck,
    RoundAnnouncement,
    SealingParameters,
)
from appliance.protocol.model_metadata import Encoding, RoundKind
from appliance.protocol.secagg_messages import Cohort
from appliance.protocol.site_work import SiteWork

NameLookup = Callable[[object], str]
"""Maps a digest, update id, handle or key id to its symbolic name (m4, u1, k1)."""
ROUND_KIND_SUFFIXES: dict[RoundKind, str] = {
    "describe": ", statistics only",
    "train": "",
    "judge": ", evaluation only",
}
WORKING = "is working"
INTERRUPTIONS = {
    actions.Interruption.PAUSE_IF_RESUMABLE: "pauses training, if it can resume",
    actions.Interruption.PAUSE: "pauses training",
    actions.Interruption.STOP: "stops training",
}


def format_work(report: SiteWork) -> str:
    """Return the state of a site's work as a clause without its subject."""
    clauses = []
    for study, work in report.studies.items():
        if work.absence is not None:
            clauses.append(f"can't work for {study} ({work.absence})")
        elif work.state == "finished":
            clauses.append(f"has finished {study}")
        elif work.state == "queued":
            clauses.append(f"has queued {study}")
    return " and ".join(clauses) or WORKING


def format_action(action: actions.Action, name: NameLookup) -> str:
    """Return an action as a sentence without its subject."""
    match action:
        case actions.GenerateLeaderKey(term):
            return f"generates a key pair for term {term}"
        case actions.BroadcastStatement(statement, to, with_body):
            recipients = "all" if to is None else " ".join(sorted(to))
            return (
                f"sends to {recipients}: {_format_statement(statement, name)}{', with its body' if with_body else ''}"
            )
        case sealed.StartCollecting(_, plan):
            return f"starts collecting round {plan.round}"
        case sealed.SignToken(member, _):
            return f"signs the token of {member}"
        case sealed.AddUpdate(handle):
            return f"adds {name(handle)}"
        case sealed.SendReceipt(handle, accepted, reason):
            return f"accepts {name(handle)}" if accepted else f"rejects {name(handle)}: {reason}"
        case actions.Aggregate(_, round_):
            return f"aggregates round {round_}"
        case actions.RestoreModel(_, _, digest):
            return f"restores {name(digest)}"
        case actions.Propose(model):
            if model.is_tally:
                accuracy = "none" if model.judged is None else f"{model.judged.accuracy:g}"
                return f"proposes the evaluation of {name(model.digest)}, round {model.round}: accuracy {accuracy}"
            base = "nothing" if model.base is None else name(model.base)
            details = f"{format_participation(model.members, model.updates, model.absent)}, {model.samples} samples"
            if model.version == 0:
                details = "initial model"
            elif model.rolled_back_to is not None:
                details = f"back to version {model.rolled_back_to}: {model.because}"
            return (
                f"proposes {name(model.digest)} (version {model.version}, round {model.round}, term {model.term}, on "
                f"{base}: {details})"
            )
        case actions.ProposeSum(masked_sum):
            participation = format_participation(masked_sum.voters, len(masked_sum.members), masked_sum.absent)
            return (
                f"proposes the masked sum {name(masked_sum.digest)} (round {masked_sum.round}, "
                f"on {name(masked_sum.base)}: {participation})"
            )
        case actions.ReleaseLeadership():
            return "releases leadership"
        case actions.LogMessage(level, text):
            return f"logs {level}: {text}"
        case _:
            return _format_participant_action(action, name)


def _format_participant_action(action: actions.Action, name: NameLookup) -> str:
    match action:
        case actions.FetchModel(digest):
            return f"requests {name(digest)}"
        case actions.StoreProposal(digest):
            return f"decrypts the body of {name(digest)}"
        case actions.SendToLeader(to, ModelStoredAck() as ack):
            return f"sends to {to}: {name(ack.digest)} of round {ack.round} is stored, term {ack.term}"
        case actions.Train(round_, base, _, "train"):
            return f"trains for round {round_} on {name(base)}"
        case actions.Train(round_, base, _, "judge"):
            return f"evaluates {name(base)} for round {round_}"
        case actions.Train(round_, _, _, "describe"):
            return f"computes column statistics for round {round_}"
        case actions.InterruptTraining(_, interruption):
            return INTERRUPTIONS[interruption]
        case sealed.RequestToken(leader, _, round_, token_key):
            return f"requests its token of round {round_} with {name(token_key)} from {leader}"
        case sealed.SendUpdate(update, _, encoding, _):
            return f"delivers {name(update.update_id)}{_format_encoding(encoding)}"
        case actions.DiscardUpdate(update_id, _):
            return f"discards {name(update_id)}"
        case _:
            raise AssertionError(f"no format for {action}")


def _format_statement(statement: LeaderStatement, name: NameLookup) -> str:
    if isinstance(statement, LeaderKeyAnnouncement):
        return f"my key of term {statement.term} is {name(statement.key_id)}"
    if isinstance(statement, RoundAnnouncement):
        absent = [f"{node} ({reason})" for node, reason in sorted(statement.absent.items())]
        return (
            f"round {statement.round} is open on {name(statement.base)} under {name(statement.key_id)}, "
            f"{statement.accepted} of {statement.expected} updates, quorum {statement.quorum}"
            f"{_format_sealing(statement.sealed)}"
            f"{ROUND_KIND_SUFFIXES[statement.kind]}"
            f"{'; absent: ' if absent else ''}{', '.join(absent)}"
        )
    if isinstance(statement, Cohort):
        others = set(statement.holders) - set(statement.members)
        holders_text = (
            f", and {format_names(others)} {'holds' if len(others) == 1 else 'hold'} shares" if others else ""
        )
        return f"mask your updates of round {statement.round}, {format_names(statement.members)}{holders_text}"
    subject = "masked sum" if statement.kind == "sum" else "proposed model"
    return f"store {name(statement.digest)}, {subject} of round {statement.round}"


def _format_sealing(sealed: SealingParameters | None) -> str:
    if sealed is None:
        return ", with secure aggregation"
    return f"{_format_encoding(sealed.encoding)}{'' if sealed.deliver else ', to be delivered later'}"


def _format_encoding(encoding: Encoding) -> str:
    """Return the suffix that names an encoding; empty for float32."""
    return "" if encoding == "float32" else f", in {encoding}"


def format_wait(wait: actions.WaitReason, now: float) -> str:
    """Format a wait reason with its elapsed and remaining time."""
    remaining = "no deadline" if wait.until is None else f"{wait.until - now:g} s left"
    return f"{wait.reason} (for {now - wait.since:g} s, {remaining})"
