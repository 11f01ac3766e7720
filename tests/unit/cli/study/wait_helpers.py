"""What ``test_wait.py`` shares with other tests."""

from msgspec.structs import replace

from appliance.node.summary.performance import build_performance
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.models import EvaluationView
from appliance.sdk.views.summary import ResultSummary
from tests.unit.node.api.entries import details
from tests.unit.node.api.fake import STATUS

READY = replace(STATUS, problems=[], leader_since_s=60.0)

BEST = EvaluationView(9, Metrics(0.9, 0.3, 800, auroc=0.96))


def _with(view, **changes):
    return replace(READY, studies=[view], **changes)


class ScriptedApi:
    """Answers each status request with the next of ``statuses``, and then repeats the last one."""

    def __init__(self, *statuses):
        self.statuses = list(statuses)

    def status(self, study=None):
        status = self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]
        if isinstance(status, Exception):
            raise status
        return status

    def study(self, _, *, archived=False):
        return details()

    def summary(self, name):
        group = build_performance("internal", BEST.metrics, "other", role="internal", sites=["node0"])
        metrics = {"auroc": "AUROC"}
        return ResultSummary(
            study=name, version=9, is_final=True, metrics=metrics, main_metrics=["auroc"], groups=[group]
        )
