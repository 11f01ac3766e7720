"""What ``test_run.py`` shares with other tests."""

import numpy as np

from appliance.analysis.history import NoHistory


class Column:
    history = NoHistory()

    def __init__(self, *values):
        self._values = values

    def numbers(self, _):
        return np.array(self._values, np.float64)


SITES = {"a": Column(1.0, 2.0), "b": Column(-4.0), "c": Column(0.5)}
