"""What ``test_work_loop.py`` shares with other tests."""

import numpy as np
import safetensors.numpy

from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder

METRICS = {"loss": 1.0, "dice": 0.5}
ANALYSIS = Study("a", task=TaskSettings("statistics", kind="analysis"))


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


def weights(value, size=2):
    return {"w": np.full(size, value, np.float32)}


def order(node, kind="train", base=None, study="s"):
    base = base or (None if kind == "first" else weights(1))
    return WorkOrder(kind, 1, base and node.models.put(safetensors.numpy.save(base)), Study(study))
