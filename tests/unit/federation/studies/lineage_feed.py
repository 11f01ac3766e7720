"""Feeds the replicated state with rounds, without nodes."""

import hashlib

from msgspec.structs import replace

from appliance.common.ids import compute_digest
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import ClassResults, GlobalModel, MaskedSum, Metrics, RoundTimes
from appliance.protocol.operator_requests import CommittedChange, StartStudy
from appliance.protocol.settings import Privacy
from appliance.protocol.study import InitialModel, Study

YEAR = 525_600
BEST_VERSION = 7


class Feed:
    """Commits rounds with secure aggregation. Version 7 of each study stays its best."""

    def __init__(self, sites=40, classes=2, interval_s=60.0, protocol=2):
        self.studies = Studies()
        self.studies.protocol = protocol
        self.sites = tuple(f"hospital-{number:02}" for number in range(sites))
        self.interval_s = interval_s
        counts = (5000,) * classes
        by_class = ClassResults(counts, counts, (4000,) * classes, (0.9,) * classes)
        roc = tuple(range(680, 1001, 10))
        self.metrics = Metrics(0.8, 0.4, 5000 * classes, 0.8, 0.9, 0.9, 0.1, {}, 0.5, 0.8, 0.8, by_class, roc)

    def start(self, name):
        """Start a study, and return the rejection."""
        change = StartStudy(Study(name, privacy=Privacy(exchange="sum")), InitialModel(digest_of(name, 0)))
        request = hashlib.sha256(name.encode()).digest()[:16]
        self.studies.apply_change(CommittedChange(request, self.sites[0], 0.0, change))
        return self.studies.requests.results[request]

    def metrics_of(self, version):
        return replace(self.metrics, accuracy=0.9 if version == BEST_VERSION else 0.85 + version % 97 / 10_000)

    def commit(self, name, **changes):
        studies, sites = self.studies, self.sites
        state, round_ = studies.by_name[name], studies.next_round
        head, version = state.lineage.head, state.lineage.next_version
        base = None if head is None else head.digest
        model = GlobalModel(
            name, version, round_, 1, sites[0], digest_of(name, version), base, len(sites), 0, 0,
            1.7e9 + round_ * self.interval_s, 12.5, base or "", 2, study_digest=state.digest,
        )  # fmt: skip
        if head is not None and "rolled_back_to" not in changes:
            roster = round_.to_bytes(32)
            masked = MaskedSum(name, round_, 1, sites[0], base, roster, base, sites, sites, len(sites))
            assert studies.apply_masked_sum(masked)
            judged, times = self.metrics_of(head.version), RoundTimes(10.0, 2.0)
            model = replace(model, updates=len(sites), samples=10**6, roster=roster, judged=judged, times=times)
        assert studies.apply_model(replace(model, **changes))


def digest_of(name, version):
    return compute_digest(f"{name} {version}".encode())
