"""What the built-in trainer can interrupt, and when it needs a second process."""

from appliance.federation.rounds.core import NodeCore
from appliance.federation.studies.state import StudyState
from appliance.task_types.registry import task_type


def has_checkpoints(state: StudyState) -> bool:
    """Return whether the built-in trainer can suspend a study's round, and resume it later."""
    task = task_type(state.study.task)
    if task.runs_program or state.study.kind.sums_histograms or state.is_computing_last_layer:
        return False
    return not task.imports_code or state.initial.has_own_loop is False


def is_trainer_occupied(core: NodeCore) -> bool:
    """Return whether the trainer's main process trains a study, or may hold one's data and state for its next round."""
    if core.scheduler.training is not None:
        return True

    for state in core.studies.unfinished():
        is_under_way = state.study.kind.has_model and state.lineage.head is not None and not state.is_preempted
        if is_under_way and state.approvals.get(core.node):
            return True
    return False
