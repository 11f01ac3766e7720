"""Validates each entry of a proposal against the state that results from all earlier entries."""

from collections.abc import Callable
from dataclasses import replace

from appliance.cluster.raft.membership import decode_membership, encode_membership
from appliance.cluster.raft.messages import TERM_START, Entry
from appliance.cluster.raft.validator_interface import Objection, Proposal
from appliance.common.errors import RemoteError
from appliance.federation.studies.state_machine import Studies
from appliance.federation.validation.context import Context, Observations
from appliance.federation.validation.membership import validate_membership
from appliance.federation.validation.models import validate_masked_sum, validate_model
from appliance.federation.validation.requests import validate_request, validate_upgrade, wait_for_upgrade
from appliance.federation.validation.verdicts import InvalidEntryError, UnverifiedEntryError, require
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.model_metadata import GlobalModel, MaskedSum
from appliance.protocol.operator_requests import CommittedChange, ProtocolUpgrade, SignedRequest


def is_well_formed(data: bytes, is_signed: Callable[[SignedRequest], bool]) -> bool:
    """Return whether a data entry may enter the log at all. The check is stateless, so all nodes agree.

    ``is_signed`` must therefore not depend on the trusted CAs, which change. ``validate`` checks a request's issuer.
    """
    try:
        decoded = decode_entry_payload(data)
    except RemoteError:
        return False

    if isinstance(decoded, SignedRequest):
        return is_signed(decoded)
    return isinstance(decoded, GlobalModel | MaskedSum | ProtocolUpgrade)


def validate(proposal: Proposal, studies: Studies, local: Observations) -> Objection | None:
    """Return why this node must not sign a proposal, or None if it may. ``studies`` is not modified."""
    context = Context(
        term=proposal.term,
        leader=proposal.leader,
        membership=proposal.membership,
        is_bootstrap=proposal.is_bootstrap,
        studies=studies,
        local=local,
    )

    # The earlier entries that ``context.studies`` does not reflect yet.
    unapplied = list(proposal.unapplied)
    for entry in proposal.entries:
        try:
            for previous in unapplied:
                context = _advance(context, previous)
            _validate_entry(entry, context)
        except (InvalidEntryError, RemoteError) as error:
            return Objection(index=entry.index, reason=str(error), is_invalid=True)
        except UnverifiedEntryError as error:
            return Objection(index=entry.index, reason=str(error), is_invalid=False)

        if entry.kind == "members":
            context = replace(context, membership=decode_membership(entry), is_bootstrap=False)
        unapplied = [entry]
    return None


def _validate_entry(entry: Entry, context: Context) -> None:
    """Apply the rules for an entry's kind. Raises InvalidEntryError, UnverifiedEntryError or RemoteError."""
    # Comparing whole entries also rejects a value in any field that has no rule here.
    expected = Entry(index=entry.index, term=context.term, kind=entry.kind, data=entry.data)
    require(entry == expected, "it is not from the leader's term")

    if entry.kind == TERM_START:
        require(entry.data == context.leader.encode(), "it names another leader")
        return

    if entry.kind == "members":
        membership = decode_membership(entry)
        require(entry.data == encode_membership(membership), "its encoding is not canonical")
        validate_membership(membership, context)
        return

    decoded = decode_entry_payload(entry.data) if entry.kind == "data" else None
    if isinstance(decoded, MaskedSum | GlobalModel):
        wait_for_upgrade(context)

    match decoded:
        case ProtocolUpgrade():
            validate_upgrade(decoded, context)
        case SignedRequest():
            validate_request(decoded, context)
        case MaskedSum():
            validate_masked_sum(decoded, context)
        case GlobalModel():
            validate_model(decoded, context)
        case _:
            raise InvalidEntryError("only version 0.1 wrote this kind of entry")


def _advance(context: Context, entry: Entry) -> Context:
    """Return the context after an entry that this node has not applied yet."""
    if entry.kind not in ("data", "members"):
        return context

    studies = context.studies.copy_for_validation()
    if entry.kind == "members":
        membership = decode_membership(entry)
        studies.on_members_changed(membership.entries, membership.learners)
        return replace(context, studies=studies)

    local = context.local
    match studies.decode_entry(entry.data):
        case CommittedChange() as request:
            studies.apply_change(request)
        case ProtocolUpgrade() as upgrade:
            studies.upgrade(upgrade)
        case MaskedSum() as masked_sum:
            studies.apply_masked_sum(masked_sum)
            local = replace(local, waited_s={})
        case GlobalModel() as model:
            studies.copy_lineage(model.study)
            studies.apply_model(model)
            local = replace(local, waited_s={})
    return replace(context, studies=studies, local=local)
