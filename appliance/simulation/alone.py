"""Trains a study's script at one site by itself, in a simulation or after a study."""

from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName, compute_digest
from appliance.federation.runtime.work_results import local_counts
from appliance.protocol.model_metadata import FINAL_EVALUATION, TRAINING_ROUND, Metrics, RoundKind
from appliance.protocol.study import InitialModel, Study
from appliance.simulation.log import SimulatedLog
from appliance.simulation.program_site import ProgramSite
from appliance.simulation.site import create_initial_model, train_until_stepped
from appliance.site.work_orders import WorkOrder
from appliance.study_setup.base_model import BaseModel
from appliance.study_setup.tensor_file import compose_file, load_bytes, read_tensors


def count_personal_epochs(model: bytes) -> int:
    """Return the personal epochs of the script that has built a study's model."""
    return ScriptMetadata.decode(read_metadata(model)).personal_epochs


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalOnlyModel:
    """The model of a site that trains by itself, after ``rounds`` rounds."""

    initial: InitialModel
    content: bytes
    rounds: int = 0


class LocalOnlyResult(NamedTuple):
    """The results of a site that has trained by itself.

    Attributes:
        metrics: those of its last model, after any personal epochs; None if the script reports none.
        shared: the statistics of the final evaluation that the site would share in a study; empty if it would keep
            any of them to itself.
    """

    metrics: Metrics | None
    shared: Counts


def train_alone(site: ProgramSite, name: NodeName, study: Study, base: BaseModel | None, rounds: int) -> Metrics | None:
    """Run the script's whole schedule, end the script, and return its last model's metrics. Raises OperatorError."""
    model = begin_alone(site, study, base)
    while model.rounds < rounds:
        model = train_round(site, name, study, model)
    return finish_alone(site, name, study, model).metrics


def begin_alone(site: ProgramSite, study: Study, base: BaseModel | None) -> LocalOnlyModel:
    """Let the script create its own initial model. Raises OperatorError."""
    initial, content = create_initial_model(site, study, base)
    return LocalOnlyModel(initial=initial, content=content)


def train_round(site: ProgramSite, name: NodeName, study: Study, model: LocalOnlyModel) -> LocalOnlyModel:
    """Continue from the site's own weights, so no strategy, limit, compression or rollback applies.

    Raises OperatorError.
    """
    number = model.rounds + 1
    order = _build_order(name, study, model, TRAINING_ROUND)
    order = replace(order, round=order.round + number, study_round=number, schedule_round=number)
    weights = train_until_stepped(site, order, model.content).weights

    tensors = read_tensors(model.content) | read_tensors(weights)
    content = load_bytes(compose_file(tensors, read_metadata(model.content)))
    return LocalOnlyModel(initial=model.initial, content=content, rounds=number)


def finish_alone(site: ProgramSite, name: NodeName, study: Study, model: LocalOnlyModel) -> LocalOnlyResult:
    """Evaluate the last model, run any personal epochs, and end the script. Raises OperatorError."""
    order = _build_order(name, study, model, FINAL_EVALUATION)
    evaluation = site.execute(order, model.content)
    counts = local_counts(order, evaluation.result)
    metrics = evaluation.local_metrics or counts.metrics(by_class=True)
    shared = Counts.empty_for(order).decode_like(evaluation.result.counts)
    if shared.cases != counts.cases:
        shared = Counts.empty_for(order)

    if not count_personal_epochs(model.content):
        site.end_program()
        return LocalOnlyResult(metrics=metrics, shared=shared)

    failure = site.finish(has_personal_epochs=True)
    if failure and site.personalized is None:
        raise OperatorError(failure)
    return LocalOnlyResult(metrics=site.personalized or metrics, shared=shared)  # the rounds may have left no epoch


def _build_order(name: NodeName, study: Study, model: LocalOnlyModel, kind: RoundKind) -> WorkOrder:
    log = SimulatedLog(study, model.initial, model.content, [name])
    return log.work_order(name, kind, compute_digest(model.content))
