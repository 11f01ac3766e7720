"""Starts a script again after its trial round, so that ``check`` finds a state that can't be restored."""

import numpy as np
from msgspec.structs import replace

from appliance.aggregation.model_description import read_layout_with_roles, role_of
from appliance.aggregation.serialization import network_arrays, read_metadata, with_tensors
from appliance.common.errors import NoStepError, OperatorError, PrivacyError
from appliance.common.ids import compute_digest
from appliance.protocol.model_metadata import FINAL_EVALUATION
from appliance.simulation.program_site import ProgramSite, WorkCutShortError
from appliance.site.work_orders import Assignment, WorkOrder

TRIAL_S = 20.0
"""A longer round is cut short after this time, once it has taken ``TRIAL_STEPS``."""
TRIAL_STEPS = 20


def try_restart(site: ProgramSite, first_round: WorkOrder, initial: bytes, update: bytes) -> str:
    """Let a new process of the script begin the next work. Return the result for the report. Raises OperatorError."""
    has_steps = site.steps > 0

    def is_enough(assignment: Assignment, elapsed_s: float) -> bool:
        steps = 0 if assignment.steps is None else assignment.steps.done
        return elapsed_s > TRIAL_S and (steps >= TRIAL_STEPS or not has_steps)

    model = _average(initial, update)
    order = _next_order(first_round, model)
    site.end_program()
    try:
        site.execute(order, model, is_enough=is_enough)
    except (WorkCutShortError, NoStepError):  # a node tolerates a round without a step
        return "the script has started again, and begun round 2"
    except PrivacyError:
        return "the script has started again; the budget allows no round 2"
    except OperatorError as error:
        raise error.with_context("after a restart, as follows a pause or another study's work") from None

    work = "evaluated the model" if order.kind == FINAL_EVALUATION else "trained round 2"
    return f"the script has started again, and {work}"


def _next_order(first_round: WorkOrder, model: bytes) -> WorkOrder:
    order = replace(first_round, round=first_round.round + 1, base=compute_digest(model))
    if first_round.study.rounds.last == 1:
        return replace(order, kind=FINAL_EVALUATION, study_round=0, schedule_round=0)
    return replace(order, study_round=2, schedule_round=2)


def _average(initial: bytes, update: bytes) -> bytes:
    """Return the model after a round with a second site that has not moved. Like a real one, it is new to the site.

    The buffers are those of the update, because a mask that all sites set alike must remain a mask.
    """
    parameters = [tensor.name for tensor in read_layout_with_roles(initial) if role_of(tensor) == "parameter"]
    before = network_arrays(initial)
    half = np.float32(0.5)
    means = dict(network_arrays(update))
    for name in means.keys() & parameters:
        means[name] = half * before[name] + half * means[name]
    return b"".join(with_tensors(initial, means, read_metadata(initial)))
