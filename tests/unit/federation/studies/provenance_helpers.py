"""What ``test_provenance.py`` shares with other tests."""

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.studies.provenance import qualified_origins
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.model_views import lineage_view
from appliance.protocol.operator_requests import StartStudy
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import InitialModel
from tests.unit.federation.rounds.entries import STUDY, Log, round_state, site_work

CODE = compute_digest(b"code")


class History(Log):
    def __init__(self, protocol=3):
        super().__init__()
        self.studies.protocol = protocol

    def request(self, name, budget, initial=None, last=9, fingerprint=None, mechanism=UNSET, **changes):
        privacy = Privacy("sealed", trusted_sites=True, epsilon=budget, mechanism=mechanism)
        study = replace(STUDY, name=name, initial=initial, privacy=privacy, rounds=Rounds(last=last), **changes)
        first = InitialModel(compute_digest(name.encode()))
        if study.task.bundle:
            first = replace(first, bundle=CODE)
        if source := self.studies.by_name.get((initial or "").removeprefix("study:")):
            digest = source.lineage.head.digest
            first = replace(first, source=digest) if self.studies.protocol >= 3 else InitialModel(digest)
        if fingerprint is None:
            fingerprint = f"{study.task.name} 1 (3f1c0b9a7d42)"
        return StartStudy(study, replace(first, task=fingerprint))

    def run(self, name, budget, initial=None, **changes):
        """Start a study, and spend half of its budget in one round."""
        assert self.submit("node0", self.request(name, budget, initial, **changes)) == ""
        self.train(name, None)
        self.report(name, (budget or 0) / 2)

    def report(self, name, *epsilons):
        plan = self.studies.build_plan(self.studies.by_name[name])
        round_ = round_state(plan, digest=self.next_proposal(name).digest)
        for number, epsilon in enumerate(epsilons):
            round_.participation.record(f"node{number}", site_work(plan, state="finished", epsilon=epsilon), 0.0)
        round_.epsilon = round_.participation.epsilon
        round_.is_unaccounted = round_.participation.is_unaccounted
        assert self.studies.apply_model(round_.build_global_model(1, "node0", 1.0))

    def shown(self, name):
        """Return the newest model as a node shows it that has restored a snapshot."""
        studies = Studies.decode(self.studies.encode()).by_name
        return lineage_view(studies[name], qualified_origins(studies)[name], (), 1, None)[0]
