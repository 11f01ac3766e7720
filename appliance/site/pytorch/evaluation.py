"""Runs a script's ``evaluate``, and reads what it returns."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from appliance.common.errors import OperatorError
from appliance.site.payloads import to_count, to_number
from appliance.site.pytorch.kept_state import forked_random_state
from appliance.site.pytorch.notices import Notices
from appliance.site.pytorch.ranks import Ranks
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.work import Work
from appliance.system.steps import counting_forward_passes

Evaluate = Callable[[], Mapping[str, Any]]

NO_METRICS: Mapping[str, Any] = {}
"""What a trainer without a validation set returns, after it has shown the global model to its callbacks."""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """One model's results on this site's validation set.

    Attributes:
        metrics: the numbers by name; None stands for one that is not finite.
    """

    metrics: Mapping[str, float | None] = field(default_factory=dict)

    def __str__(self) -> str:
        parts = []
        for name, value in self.metrics.items():
            text = "not finite" if value is None else f"{value:.4g}"
            parts.append(f"{name} {text}")
        return ", ".join(parts)


class Evaluator:
    def __init__(
        self, evaluate: Evaluate | None, val_samples: int | None, module: ScriptModule, ranks: Ranks, notices: Notices
    ) -> None:
        """Raises OperatorError."""
        if evaluate is not None and val_samples is None:
            raise OperatorError(
                "val_samples is missing: give the size of the validation set, which weights its metrics"
            )

        self.samples = to_count("val_samples", val_samples or 0)
        if evaluate is None and self.samples:
            notices.add(
                "no-metrics", "the study has no metrics: the script gives val_samples, but no evaluate. Pass both"
            )
        self._evaluate = evaluate
        self._module = module
        self._ranks = ranks
        self._notices = notices

    def run(self) -> Evaluation:
        """Evaluate the model as it is. The result is empty without ``evaluate``, and on all ranks but 0."""
        if self._evaluate is None:
            return Evaluation()

        # The number of evaluations varies with pauses, so they must not change the batches that training draws.
        with forked_random_state(), self._module.evaluating(), counting_forward_passes():
            returned = self._evaluate()

        if self._ranks.rank != 0 or returned is NO_METRICS:
            return Evaluation()
        if not isinstance(returned, Mapping) or not returned:
            raise OperatorError(
                'evaluate must return the metrics by name, such as {"loss": 0.4, "accuracy": 0.9}, but it returned '
                f"{'none' if isinstance(returned, Mapping) else type(returned).__name__}; omit it if there are none"
            )
        return Evaluation({name: to_number(name, value) for name, value in returned.items()})

    def submit(self, work: Work, evaluation: Evaluation, train_samples: int) -> None:
        """Submit the model's present weights, with the evaluation of the work's base model."""
        weights = self._module.state_dict()
        work.submit(weights, samples=train_samples, metrics=evaluation.metrics, validation_samples=self.samples)
