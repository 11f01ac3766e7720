"""Trains a study's script at one site by itself, for comparison."""

from msgspec.structs import replace

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, compute_digest
from appliance.federation.runtime.work_results import local_counts
from appliance.local.simulation.log import SimulatedLog
from appliance.local.simulation.program_site import ProgramSite
from appliance.local.simulation.site import create_initial_model, train_until_stepped
from appliance.protocol.model_metadata import FINAL_EVALUATION, TRAINING_ROUND, Metrics
from appliance.protocol.study import Study
from appliance.study_setup.base_model import BaseModel
from appliance.study_setup.tensor_file import compose_file, load_bytes, read_tensors


def count_personal_epochs(model: bytes) -> int:
    """Return the personal epochs of the script that has built a study's model."""
    return ScriptMetadata.decode(read_metadata(model)).personal_epochs


def train_alone(site: ProgramSite, name: NodeName, study: Study, base: BaseModel | None) -> Metrics | None:
    """Run the script's whole schedule, end the script, and return its last model's metrics. Raises OperatorError.

    Each round continues from the site's own weights, so no strategy, limit, compression or rollback applies.
    """
    initial, model = create_initial_model(site, study, base)
    log = SimulatedLog(study, initial, model, [name])
    metadata = read_metadata(model)

    for number in range(1, (study.rounds.last or 0) + 1):
        order = log.work_order(name, TRAINING_ROUND, compute_digest(model))
        order = replace(order, round=order.round + number, study_round=number, schedule_round=number)
        weights = train_until_stepped(site, order, model).weights
        tensors = read_tensors(model) | read_tensors(weights)
        model = load_bytes(compose_file(tensors, metadata))

    order = log.work_order(name, FINAL_EVALUATION, compute_digest(model))
    evaluation = site.execute(order, model)
    metrics = evaluation.local_metrics or local_counts(order, evaluation.result).metrics(by_class=True)
    if not count_personal_epochs(model):
        site.end_program()
        return metrics

    failure = site.finish(has_personal_epochs=True)
    if failure and site.personalized is None:
        raise OperatorError(failure)
    return site.personalized or metrics  # the rounds may have left no personal epoch
