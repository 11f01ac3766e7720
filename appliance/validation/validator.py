"""Validates each entry of a proposal against the state that results from all earlier entries."""

from collections.abc import Callable
from dataclasses import replace

from appliance.common.errors import RemoteError
from appliance.common.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.log_entries import read_entry
from appliance.protocol.requests import CommittedChange, ProtocolUpgrade, SignedRequest
from appliance.raft.membership import encode_membership, membership_of
from appliance.raft.messages import Entry
from appliance.raft.proposal import Objection, Proposal
from appliance.rounds.studies import Studies
from appliance.validation.context import Context, Observations
from appliance.validation.membership import validate_membership
from appliance.validation.models import validate_masked_sum, validate_model
from appliance.validation.requests import validate_request, validate_upgrade
from appliance.validation.rules import InvalidEntryError, UnverifiedEntryError, require


def is_well_formed(data: bytes, is_signed: Callable[[SignedRequest], bool]) -> bool:
    """Return whether a data entry may enter the log at all. The check is stateless, so all nodes agree."""
    try:
        found = read_entry(data)
    except RemoteError:
        return False
    if isinstance(found, SignedRequest):
        return is_signed(found)
    return isinstance(found, GlobalModel | MaskedSum | ProtocolUpgrade)


def validate(proposal: Proposal, studies: Studies, local: Observations) -> Objection | None:
    """Return why this node must not sign a proposal, or None if it may. ``studies`` is not modified."""
    context = Context(proposal.term, proposal.leader, proposal.membership, proposal.is_bootstrap, studies, local)
    earlier = list(proposal.unapplied)
    for entry in proposal.entries:
        try:
            for each in earlier:
                context = _advance(context, each)
            _validate_entry(entry, context)
        except (InvalidEntryError, RemoteError) as error:
            return Objection(entry.index, str(error), is_invalid=True)
        except UnverifiedEntryError as error:
            return Objection(entry.index, str(error), is_invalid=False)
        if entry.kind == "members":
            context = replace(context, membership=membership_of(entry), is_bootstrap=False)
        earlier = [entry]
    return None


def _validate_entry(entry: Entry, context: Context) -> None:
    require(entry == Entry(entry.index, context.term, entry.kind, entry.data), "it is not from the leader's term")
    if entry.kind == "leads":
        require(entry.data == context.leader.encode(), "it names another leader")
        return
    if entry.kind == "members":
        membership = membership_of(entry)
        require(entry.data == encode_membership(membership), "its encoding is not canonical")
        validate_membership(membership, context)
        return
    found = read_entry(entry.data) if entry.kind == "data" else None
    require(isinstance(found, ProtocolUpgrade) or not context.is_founding, "the protocol must be committed first")
    match found:
        case ProtocolUpgrade():
            validate_upgrade(found, context)
        case SignedRequest():
            validate_request(found, context)
        case MaskedSum():
            validate_masked_sum(found, context)
        case GlobalModel():
            validate_model(found, context)
        case _:
            raise InvalidEntryError("only version 0.1 wrote this kind of entry")


def _advance(context: Context, entry: Entry) -> Context:
    """Return the context after an entry that this node has not applied yet."""
    if entry.kind not in ("data", "members"):
        return context
    studies, local = context.studies.copy(), context.local
    if entry.kind == "members":
        membership = membership_of(entry)
        studies.members_changed(membership.names, membership.learners)
        return replace(context, studies=studies)
    match studies.read(entry.data):
        case CommittedChange() as request:
            studies.apply(request)
        case ProtocolUpgrade() as upgrade:
            studies.upgrade(upgrade)
        case MaskedSum() as masked:
            studies.lock(masked)
            local = replace(local, waited_s=0.0)
        case GlobalModel() as model:
            studies.unshare(model.study)
            studies.add(model)
            local = replace(local, waited_s=0.0)
    return replace(context, studies=studies, local=local)
