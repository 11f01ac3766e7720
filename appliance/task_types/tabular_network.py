"""The built-in neural network for tables."""

from itertools import pairwise

from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import MIN_COMPRESSED_VALUES
from appliance.protocol.study import Study
from appliance.task_types.study_keys import NEEDS_TRAINING, KeyRule, KeyRules, option_keys
from appliance.task_types.tabular import Tabular
from appliance.task_types.tabular_options import parse_options


def _sums_only_small_tensors(study: Study) -> bool:
    if study.privacy.exchange != "sum":
        return False
    try:
        widths = parse_options(study.task.options).layer_widths
    except OperatorError:
        return False
    return all(inputs * outputs < MIN_COMPRESSED_VALUES for inputs, outputs in pairwise(widths))


_NEEDS_LARGE_LAYER = KeyRule(
    text=f"saves nothing with this network, because a sum keeps layers of fewer than {MIN_COMPRESSED_VALUES:,} weights "
    "exact",
    holds=_sums_only_small_tensors,
)
_NEEDS_COVERAGE = KeyRule(
    text="does not calibrate the interval with privacy.epsilon, where the sites do not report its coverage",
    holds=lambda study: study.privacy.epsilon is not None,
)
_NEEDS_NUMBERS = KeyRule(
    text="has no effect without task.options.numbers", holds=lambda study: not study.task.options.get("numbers")
)


class TabularNetwork(Tabular):
    """A multilayer perceptron, for classification or regression."""

    noun = "a network"
    widens_interval = True

    def default_options(self, study: Study) -> dict[str, object]:
        is_regression = "label" in self.task.options and not self.task.options.get("classes")
        if is_regression and study.privacy.epsilon is None:
            return {"calibrate": True}
        return {}

    def key_rules(self) -> KeyRules:
        rules = super().key_rules() | option_keys("hidden", "initialization")
        rules["task.options.calibrate"] = (_NEEDS_COVERAGE,)
        rules["task.options.numeric_bins"] = (_NEEDS_NUMBERS,)
        rules["delivery.compression"] = (NEEDS_TRAINING, _NEEDS_LARGE_LAYER)
        return rules
