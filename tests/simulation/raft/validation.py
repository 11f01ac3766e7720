"""The product's validator, for simulators of consensus alone.

Their data entries are arbitrary bytes and their operators sign no requests. So the validator sees all other entries,
and a state in which each member has asked for its own removal. tests/virtual runs it with real entries.
"""

from dataclasses import replace

from appliance.raft.membership import decode_membership
from appliance.raft.proposal import Objection
from appliance.rounds.studies import Studies
from appliance.validation.context import Observations
from appliance.validation.validator import validate


def validator(node, is_missing=lambda _: False):
    def run(proposal):
        names = proposal.membership.names.union(
            *(decode_membership(e).names for e in proposal.entries if e.kind == "members")
        )
        studies = Studies()
        studies.removals = {name: [name] for name in names}
        local = Observations(node, lambda _: False, lambda _: False, live=names)
        entries = [entry for entry in proposal.entries if entry.kind != "data"]
        missing = (Objection(entry.index, "missing", False) for entry in proposal.entries if is_missing(entry))
        return validate(replace(proposal, unapplied=(), entries=entries), studies, local) or next(missing, None)

    return run
