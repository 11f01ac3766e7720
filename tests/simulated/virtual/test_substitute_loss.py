"""A loss that only repeats the monitored metric is not shown."""

import pytest
from msgspec.structs import replace

from appliance.cli.model.lineage_table import format_lineage
from appliance.cli.shared.site_results import print_site_results
from appliance.node.api.reported_metrics import MetricsReport, convert_report, declared_metrics
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.model_metadata import INITIAL_MODEL, STATISTICS_ROUND
from tests.simulated.virtual.cluster import TOY, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.studies_helpers import wait_until_finished
from tests.simulated.virtual.study_rounds_helpers import ONE_ROUND
from tests.simulated.virtual.validation_sites_helpers import make_study


def report_metrics(node, report):
    """Replace the toy task's statistics with a program's report."""
    trainer = node._services.trainer
    run = trainer.run

    def run_program(assignment):
        order, result = assignment.order, run(assignment)
        if result is None or order.kind == STATISTICS_ROUND:
            return result
        if order.kind == INITIAL_MODEL:
            return replace(result, classes=0, metrics=declared_metrics(report, order))
        converted = convert_report(report, order)
        return replace(result, counts=converted.counts, kept=converted.private_counts)

    trainer.run = run_program


@pytest.mark.parametrize(
    ("better", "reported"), [("higher", {}), ("lower", {}), ("higher", {"loss": 0.3})], ids=["higher", "lower", "loss"]
)
@pytest.mark.ci_cases("higher")
@on_virtual_time
async def test_loss_is_shown_only_if_the_program_reports_it(tmp_path, capsys, better, reported):
    study = make_study("organ", last=2)
    study = replace(study, task=TOY, rounds=replace(study.rounds, watch="dice", better=better))
    async with running(tmp_path, nodes=3, rounds=ONE_ROUND) as cluster:
        await wait_until_finished(cluster, "toy")
        for index in range(3):
            report = MetricsReport(samples=100 + 37 * index, metrics={"dice": 2 / (3 + index), **reported})
            report_metrics(cluster[f"node{index}"], report)
        await start(cluster, "node0", study)
        await wait_until_finished(cluster, "organ")
        summary = cluster["node0"].summary("organ")
        lineage = cluster["node0"].lineage(study="organ")

    dice = MetricSpec("dice", better)
    print_site_results({summary.version: lineage[summary.version].sites}, dice, has_updates=True)
    site_headings = capsys.readouterr().out.lower().split()
    headings = next(format_lineage(lineage, dice, None)).lower().split()
    labels = [label.lower() for label in summary.metrics.values()]
    for shown in (site_headings, headings, labels):
        assert {"dice", "loss"}.intersection(shown) == {"dice", *reported}
