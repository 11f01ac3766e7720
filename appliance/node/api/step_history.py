"""What a program's steps in earlier work say about its current work. The steps never leave the site."""

from appliance.common.ids import Digest
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.site.work_orders import Assignment, StepProgress

_MAX_FRACTION = 0.99


class StepHistory:
    """Follows the steps of one assignment at a time."""

    def __init__(self) -> None:
        self._round_steps: dict[Digest, int] = {}
        self._failed_after: dict[Digest, int] = {}
        self._first_steps = 0
        self._first_at = 0.0

    def on_steps(self, assignment: Assignment, steps: int, now: float) -> None:
        """Update the assignment's progress."""
        study = assignment.order.study.digest
        previous = assignment.steps
        if previous is None or not previous.done or steps < previous.done:  # the program has begun, or begun again
            self._first_steps = steps
            self._first_at = now

        expected = self._round_steps.get(study, 0)
        if assignment.order.kind != TRAINING_ROUND or steps > expected:
            expected = 0

        left_s = None
        if expected and steps > self._first_steps:
            step_s = (now - self._first_at) / (steps - self._first_steps)
            left_s = (expected - steps) * step_s
        assignment.steps = StepProgress(done=steps, expected=expected or None, left_s=left_s)

        fraction = 0.0
        if expected:
            fraction = round(steps / expected, 2)  # other sites may see it, and an exact one reveals the steps
        assignment.estimate_fraction(min(fraction, _MAX_FRACTION))

    def has_passed_failure(self, assignment: Assignment) -> bool:
        """Return whether a retry has got further than the failed attempts. One that fails again has not recovered."""
        failed_after = self._failed_after.get(assignment.order.study.digest)
        return failed_after is not None and _steps_done(assignment) > failed_after

    def on_failed(self, assignment: Assignment) -> None:
        study = assignment.order.study.digest
        self._failed_after[study] = max(self._failed_after.get(study, 0), _steps_done(assignment))

    def on_completed(self, assignment: Assignment) -> None:
        study = assignment.order.study.digest
        self._failed_after.pop(study, None)
        if assignment.order.kind == TRAINING_ROUND and assignment.steps is not None:
            self._round_steps[study] = _steps_done(assignment)


def _steps_done(assignment: Assignment) -> int:
    return 0 if assignment.steps is None else assignment.steps.done
