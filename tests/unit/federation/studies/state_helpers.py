"""What ``test_state.py`` shares with other tests."""

import msgspec
from msgspec import UNSET

from appliance.common.ids import compute_digest
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel, MaskedSum, Metrics, SiteReport
from appliance.protocol.settings import Delivery, Privacy, Rounds
from tests.unit.federation.rounds.entries import Log, observable_state

SITES = tuple(f"node{number}" for number in range(4))


class SummedStudy(Log):
    """A study with secure aggregation, after its statistics round."""

    def __init__(self, protocol: int = 2, last: int = 100, **privacy: object) -> None:
        super().__init__()
        self.studies.protocol = protocol
        self.start("s", *SITES[1:], privacy=Privacy("sum", **privacy), rounds=Rounds(last=last), delivery=Delivery())
        self.train("s", None)
        self.train_round()

    @property
    def state(self):
        return self.studies.by_name["s"]

    @property
    def plan(self):
        return self.studies.build_plan(self.state)

    def commit_sum(self, *accuracies: float, members: tuple[str, ...] = SITES) -> bool:
        """Commit a masked sum. ``accuracies``: what each site reports of the base model."""
        plan, reports = self.plan, {} if self.studies.protocol > 1 else UNSET
        if plan.study.privacy.shares_site_metrics:
            metrics = [Metrics(each, 1 - each, 1000) for each in accuracies] or [None] * len(members)
            reports = {site: SiteReport(100, each) for site, each in zip(members, metrics, strict=True)}
        absent = {site: "late" for site in SITES if site not in members}
        fields = "s", plan.round, 1, "node0", plan.base, bytes(32), plan.base, members, SITES, len(SITES), absent
        return self.studies.apply_masked_sum(MaskedSum(*fields, reports=reports))

    def commit_model(self, **changes: object) -> None:
        """Commit a model, and check that a node that restores a snapshot first reaches the same state."""
        plan, restored = self.plan, Studies.decode(self.studies.encode())
        entry = GlobalModel("s", plan.head.version + 1, plan.round, 1, "node0", plan.base, plan.base, 4, 0, 0, 0.0)
        entry = msgspec.structs.replace(
            entry, study_digest=self.state.digest if self.studies.protocol > 1 else UNSET, **changes
        )
        assert self.studies.apply_model(entry)
        assert restored.apply_model(entry)
        assert observable_state(restored) == observable_state(self.studies)

    def train_round(self, *accuracies: float) -> None:
        assert self.commit_sum(*accuracies)
        plan, mean = self.plan, sum(accuracies) / len(SITES)
        self.commit_model(
            digest=compute_digest(str(plan.round).encode()),
            updates=4,
            roster=bytes(32),
            judged=Metrics(mean, 1 - mean, 4000) if accuracies else None,
            is_better=UNSET if plan.vote is None else plan.vote.is_better,
        )

    def fail_round(self, because: str = "the sum is invalid") -> None:
        assert self.commit_sum()
        self.commit_model(rolled_back_to=self.plan.head.version, because=because)

    def roll_back(self, version: int) -> None:
        request = self.plan.round.to_bytes(16, "little")
        self.commit_model(digest=self.state.lineage.get(version).digest, rolled_back_to=version, request=request)

    def rounds_until_end(self) -> int:
        rounds = 0
        while self.plan.kind != "judge":
            self.train_round()
            rounds += 1
        return rounds
