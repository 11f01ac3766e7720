"""The production validator, adapted to simulations of consensus alone.

Their data entries are arbitrary bytes, and there are no signed requests. The validator therefore sees only non-data
entries, and a state in which every member has requested its own removal. tests/virtual runs it with real entries.
"""

from dataclasses import replace

from appliance.raft.membership import decode_membership
from appliance.raft.validator_interface import Objection
from appliance.rounds.study_state_machine import Studies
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
