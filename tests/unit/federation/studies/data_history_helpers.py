"""What ``test_data_history.py`` shares with other tests."""

import os

from msgspec import UNSET
from msgspec.structs import replace

from appliance.federation.studies.best_model import EvaluatedModel
from appliance.protocol.data_reports import DataState
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import CommittedChange, ReportData
from tests.unit.federation.studies.state_helpers import SummedStudy


class ChangingStudy(SummedStudy):
    """A study whose best model, version 2, has an accuracy of 0.9."""

    def __init__(self, site_metrics=UNSET, **settings):
        super().__init__(protocol=4, site_metrics=site_metrics, **settings)
        self.evaluate(0.1, 0.9)

    def evaluate(self, *accuracies):
        for accuracy in accuracies:
            self.train_round(*[accuracy] * 4)

    def report(self, site="node1", *, validation=True, studies=None, **fields):
        count = self.state.progress.data.state_of(site).changes + 1
        state = DataState(revision=count, changes=count, validation_changes=count if validation else 0)
        report = replace(ReportData("s", self.state.digest, self.plan.round, state), **fields)
        return (studies or self.studies).apply_change(CommittedChange(os.urandom(16), site, 0.0, report))

    @property
    def best(self):
        return self.state.lineage.tracker.best.version

    def would_roll_back(self):
        head = EvaluatedModel(self.plan.head.version, self.plan.base, Metrics(0.1, 0.9, 4000))
        return bool(self.state.rollback_reason(head, self.plan.vote))
