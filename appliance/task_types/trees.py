"""The built-in gradient-boosted trees for tables."""

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study
from appliance.task_types.study_keys import NEEDS_TRAINING, KeyRule, KeyRules
from appliance.task_types.tabular import Tabular


def _has_only_unused_settings(study: Study) -> bool:
    # An evaluation-only study verifies that its model keeps the constraints.
    settings = study.task.options.get("trees")
    has_constraints = isinstance(settings, dict) and "monotone" in settings
    return study.is_evaluation_only and not has_constraints


def _sets_depth_of_private_trees(study: Study) -> bool:
    settings = study.task.options.get("trees")
    return study.has_private_trees and isinstance(settings, dict) and "max_depth" in settings


_NEEDS_USE = KeyRule(text=NEEDS_TRAINING.text, holds=_has_only_unused_settings)
_NO_DEPTH = KeyRule(
    text="has max_depth, which has no effect with privacy.epsilon, where each tree splits one column",
    holds=_sets_depth_of_private_trees,
)
_NOT_SEEDED = KeyRule(text="has no effect on the global trees; it seeds at most each site's local model")
_NO_NORM_LIMITS = KeyRule(text="does not protect trees, which have neither a robust strategy nor norm limits")


class Trees(Tabular):
    """Trees that grow from the sum of the sites' gradient histograms."""

    noun = "boosted trees"
    local_model = "trees"

    def validate_export(self, study: Study, form: str) -> None:
        if form == "onnx":
            raise OperatorError(
                f"the boosted trees of {study.name} can't be exported to ONNX", remedy="use --format lightgbm or torch"
            )

    def key_rules(self) -> KeyRules:
        rules = super().key_rules()
        rules["task.options.trees"] = (_NEEDS_USE, _NO_DEPTH)
        rules["training.seed"] = (_NOT_SEEDED,)
        rules["aggregation.attackers"] = (_NO_NORM_LIMITS,)
        rules["aggregation.norm_limit"] = (_NO_NORM_LIMITS,)
        return rules
