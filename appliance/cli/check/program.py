"""The part of ``p2pfl-node check`` that runs a bundle's script or Flower app for one round."""

import tempfile
from pathlib import Path

from appliance.aggregation.model_description import with_weights_of
from appliance.cli.check.report import DryRun, report_rows
from appliance.cli.jobs.site_python import trainer_python
from appliance.common.ids import compute_digest
from appliance.common.sizes import format_size
from appliance.common.text_sanitizing import escape_unprintable
from appliance.config.config import Config
from appliance.federation.secagg.encoding import incompressible_bytes
from appliance.local.simulation.program_site import ProgramSite
from appliance.protocol.bundle import Bundle
from appliance.protocol.study import InitialModel, Study
from appliance.trainer.programs.program import SiteSettings


def dry_run_program(config: Config, study: Study, bundle: Bundle, initial: bytes | None) -> DryRun:
    """Raises OperatorError."""
    settings = SiteSettings.of_node(config, study).with_python(config.trainer.python or trainer_python(config))
    with (
        tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as folder,
        ProgramSite(study, bundle, settings, config.node, Path(folder)).serving() as site,
    ):
        _, model = site.initial_model(initial)
        model = b"".join(with_weights_of(initial, model)) if initial else model
        trains = study.trains_at(config.node) and not study.is_evaluation_only
        weights, samples, _, _ = site.train(model, 1) if trains else (b"", 0, b"", None)
        metrics = site.judge(weights or model)[-1].metrics()
    evaluation = f"loss {metrics.loss:.4g} on {metrics.samples} validation rows" if metrics else "no metrics"
    rows = {
        "python": escape_unprintable(settings.python),
        "model": f"{format_size(len(model))} per update",
        "one round": f"{f'an update with the weight {samples}; then ' * trains}{evaluation}",
    }
    order = site.order
    report = "\n".join(row for heading, text in rows.items() for row in report_rows(heading, [text]))
    metadata = InitialModel(compute_digest(model), order.task, order.classes, 0, len(model), order.metrics)
    return DryRun(report, metadata, incompressible_bytes(model))
