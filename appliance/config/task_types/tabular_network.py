"""The built-in neural network for tables."""

from appliance.config.study_keys import KeyRule, KeyRules, option_keys
from appliance.config.task_types.tabular import Tabular

_NEEDS_COVERAGE = KeyRule(
    text="does not calibrate the interval with privacy.epsilon, where the sites do not report its coverage",
    holds=lambda study: study.privacy.epsilon is not None,
)


class TabularNetwork(Tabular):
    """A multilayer perceptron, for classification or regression."""

    noun = "a network"
    widens_interval = True

    def key_rules(self) -> KeyRules:
        rules = super().key_rules() | option_keys("hidden")
        rules["task.options.calibrate"] = (_NEEDS_COVERAGE,)
        return rules
