"""The production validator, adapted to simulations of consensus alone.

Their data entries are arbitrary bytes, and there are no signed requests. The validator therefore sees only non-data
entries, and a state in which every removal, addition and promotion is requested, and whatever is in ``Requests``.
tests/simulated/virtual runs it with real entries.
"""

import itertools
from dataclasses import dataclass, field, replace

from appliance.cluster.raft.membership import decode_membership
from appliance.cluster.raft.validator_interface import Objection
from appliance.federation.studies.authorized_requests import AuthorizedRequests
from appliance.federation.studies.membership_requests import MembershipRequests
from appliance.federation.studies.state_machine import Studies
from appliance.federation.validation.context import Observations
from appliance.federation.validation.validator import validate
from appliance.protocol.members import Anchor, MemberRecord
from appliance.protocol.operator_requests import AdmitMember


@dataclass
class Requests:
    """The changes that all members have asked for. They are never used up.

    Attributes:
        records: the records with which nodes may be admitted, or to which they may change.
        migrations: the ``Membership.key`` of each accepted migration.
        unpromotable: the learners that no correct leader promotes.
    """

    records: set = field(default_factory=set)
    demotions: set = field(default_factory=set)
    migrations: set = field(default_factory=set)
    unpromotable: set = field(default_factory=set)
    _numbers: itertools.count = field(default_factory=itertools.count)

    def new_record(self, node, *, accepts_shared_ca=False):
        """Return a record with a new consensus key, and request it."""
        key = b"key %d" % next(self._numbers)
        record = MemberRecord(node, Anchor(node, node.encode()), key, accepts_shared_ca)
        self.records.add((node, record))
        return record

    def committed_for(self, old, new):
        """Return those requests that concern a change, as the replicated state would hold them."""
        changed = [each for each in new.entries.items() if old.entries.get(each[0]) != each[1] and each in self.records]
        admissions = tuple(AdmitMember(node, record, node in old.names) for node, record in changed)
        return MembershipRequests(
            admissions=dict.fromkeys(old.voters, admissions),
            demotions=tuple(self.demotions),
            acceptances=dict.fromkeys(old.voters, new.key) if new.key in self.migrations else {},
        )


def validator(node, is_missing=lambda _: False, requests=None):
    requests = requests or Requests()

    def run(proposal):
        step = replace(proposal, unapplied=())
        for entry in (entry for entry in proposal.entries if entry.kind != "data"):
            old = step.membership
            new = decode_membership(entry) if entry.kind == "members" else old
            if proposal.leader == node and requests.unpromotable & new.voters.keys() & old.learners.keys():
                return Objection(entry.index, "the learner has not asked to become a voter", True)
            studies = Studies()
            studies.removals = {name: [name] for name in old.names}
            additions = {name: new.address(name) for name in new.learners}
            studies.authorized = AuthorizedRequests(additions=additions, promotions=list(old.learners))
            studies.member_requests = requests.committed_for(old, new)
            local = Observations(node, lambda _: False, lambda _: False)
            if objection := validate(replace(step, entries=[entry]), studies, local):
                return objection
            step = replace(step, membership=new, is_bootstrap=step.is_bootstrap and entry.kind != "members")
        return next((Objection(entry.index, "missing", False) for entry in proposal.entries if is_missing(entry)), None)

    return run
