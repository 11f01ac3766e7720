"""The sums of a script's calls of ``federated_sum`` at simulated sites, with a cluster's arithmetic."""

from appliance.aggregation.exact_sums import add_contributions
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.model_metadata import ANALYSIS_ROUND
from appliance.protocol.study import Study
from appliance.protocol.summing_study import SummingStudy
from appliance.protocol.transcript import Contribution, Transcript, describe_differing_calls, select_differing
from appliance.simulation.site_group import SiteGroup
from appliance.site.work_orders import WorkOrder


def run_sums(study: Study, group: SiteGroup) -> None:
    """Sum over a running group's training sites, and give all of its sites the totals. Raises OperatorError."""
    sites = group.program_sites
    names = [name for name in sites if study.trains_at(name)]
    summing = SummingStudy.derive(study, list(sites))
    transcript = Transcript(study=study.digest)

    def contribute_at(name: NodeName) -> Contribution:
        order = WorkOrder(kind=ANALYSIS_ROUND, round=0, base=transcript.digest, study=summing)
        submission = sites[name].execute(order, transcript.encode())
        return Contribution.decode(submission.weights)

    while True:
        for site in sites.values():
            site.set_totals(transcript)
        if transcript.result is not None:
            return

        contributions = list(group.map(contribute_at, names))
        questions = {group.labels[name]: each.question for name, each in zip(names, contributions, strict=True)}
        if len(set(questions.values())) > 1:
            raise OperatorError(describe_differing_calls(select_differing(questions, group.labels[names[0]])))
        transcript = add_contributions(transcript, contributions)
