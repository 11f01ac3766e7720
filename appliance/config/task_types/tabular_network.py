"""The built-in neural network for tables."""

from appliance.config.task_types.tabular import Tabular


class TabularNetwork(Tabular):
    """A multilayer perceptron, for classification or regression."""

    noun = "a network"
