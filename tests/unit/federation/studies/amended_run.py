"""A study in the state machine that tests can train and amend."""

import itertools

from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import MaskedSum, Metrics
from appliance.protocol.operator_requests import (
    AmendStudy,
    CommittedChange,
    SetApproval,
    StartStudy,
)
from appliance.protocol.settings import Privacy, Rounds, TaskSettings
from appliance.protocol.study import Amends, InitialModel, Study
from appliance.protocol.versioning import PROTOCOL_VERSION

SITES = ("a", "b", "c", "d")
CODE = compute_digest(b"code")
TASK = TaskSettings("script", "scans", options={"script": "train.py", "arguments": []}, bundle=CODE)
NEW_CODE = replace(TASK, bundle=compute_digest(b"corrected"))
STUDY = Study("s", task=TASK, rounds=Rounds(last=9, watch="loss"), privacy=Privacy(sites=SITES))


def following(study, revision=2, **changes):
    return replace(study, amends=Amends(revision, study.first_digest, study.digest), **changes)


class Run:
    """One approved study, past its statistics round. Every step must survive a snapshot."""

    def __init__(self, study=STUDY):
        self.studies = Studies()
        self.studies.protocol = PROTOCOL_VERSION
        self._requests = itertools.count()
        assert not self.submit("a", StartStudy(study, InitialModel(compute_digest(b"zeros"), bundle=CODE)))
        self.decide(study, "bcd")
        assert self.studies.apply_model(self._entry())
        self.train(None)

    @property
    def state(self):
        return self.studies.by_name["s"]

    def submit(self, by, change):
        request = next(self._requests).to_bytes(16)
        self.studies.apply_change(CommittedChange(request, by, 0.0, change))
        self._restore()
        return self.studies.requests.results[request]

    def decide(self, study, sites, *, approves=True):
        for site in sites:
            assert not self.submit(site, SetApproval("s", study.digest, approves))

    def amend(self, approving="bcd", **changes):
        amended = following(self.state.study, len(self.state.revisions) + 1, **changes)
        assert not self.submit("a", AmendStudy(amended, self.state.initial))
        self.decide(amended, approving)
        return amended

    def commit_sum(self):
        plan = self.studies.build_plan(self.state)
        members = tuple(sorted(self.state.approvers(self.state.sites("abcde"))))
        masked_sum = MaskedSum("s", plan.round, 1, "a", plan.base, bytes(32), plan.base, members, members, 5)
        assert self.studies.apply_masked_sum(masked_sum)

    def train(self, *losses, **fields):
        """Commit one round for each loss, which is that of the round's base model."""
        for loss in losses:
            if self.studies.masked_sum is None:
                self.commit_sum()
            entry = replace(self._entry(), **fields)
            judged = None if loss is None else Metrics(accuracy=0.0, loss=loss, samples=100)
            digest = entry.digest if entry.is_tally else compute_digest(entry.digest.encode())
            assert self.studies.apply_model(replace(entry, digest=digest, updates=3, roster=bytes(32), judged=judged))
            self._restore()

    def roll_back(self, version):
        digest = self.state.lineage.get(version).digest
        request = next(self._requests).to_bytes(16)
        assert self.studies.apply_model(replace(self._entry(), digest=digest, rolled_back_to=version, request=request))

    def _entry(self):
        entry = self.studies.build_plan(self.state).model_entry(1, "a", len(SITES))
        return replace(entry, study_digest=self.state.digest)

    def _restore(self):
        content = self.studies.encode()
        restored = Studies.decode(content)
        assert restored.encode() == content
        assert restored.by_name["s"].lineage.tracker.since_best == self.state.lineage.tracker.since_best
        self.studies = restored
