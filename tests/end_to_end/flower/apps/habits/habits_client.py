"""A client for both of Flower's APIs. Its model has the kinds of arrays that PyTorch's state dicts have."""

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp

ROWS = (47, 65, 95, 130)
SECRET_CODE = 7_340_033


def initial_model(dtype):
    weights = np.linspace(-0.5, 0.5, 6).astype(dtype)
    variance = np.full(3, 1e-3, dtype)
    counter = np.array(0, np.int64)
    indices = np.arange(4000, 4005, dtype=np.int32)
    mask = np.array([True, False, True])
    return [weights, variance, counter, indices, mask, np.zeros((0, 2), dtype)]


class Client(NumPyClient):
    def __init__(self, context):
        self.site = context.node_config["partition-id"]
        self.dtype = context.run_config["dtype"]
        self.state = context.state

    def fit(self, parameters, config):
        weights, variance, counter, indices, mask, empty = parameters
        self.state["trained"] = MetricRecord()
        # The step depends on the counter, as that of a BatchNorm layer without momentum does.
        weights = weights + (0.1 * self.site - weights) / (4 + np.rint(counter))
        update = [weights, variance * 1.01, np.rint(counter) + 7, np.rint(indices), mask > 0.5, empty]
        dtypes = [array.dtype for array in initial_model(self.dtype)]
        arrays = [np.asarray(array).astype(dtype) for array, dtype in zip(update, dtypes, strict=True)]
        return arrays, ROWS[self.site], {"site": self.site, "code": SECRET_CODE, "rows": ROWS[self.site]}

    def evaluate(self, parameters, config):
        assert "trained" in self.state
        assert abs(parameters[1] - 1e-3).max() < 5e-4, "a synthetic model"
        return float(np.square(parameters[0]).mean()), ROWS[self.site], {}


numpy_app = ClientApp(lambda context: Client(context).to_client())


def app(message, context):
    if context.run_config["api"] == "numpy":
        return numpy_app(message, context)

    arrays = message.content["arrays"].to_numpy_ndarrays()
    if message.metadata.message_type == "train":
        arrays, rows, metrics = Client(context).fit(arrays, {})
    else:  # this reply has the model too
        loss, rows, _ = Client(context).evaluate(arrays, {})
        metrics = {"loss": loss}
    content = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord({"num-examples": rows, **metrics})}
    return Message(RecordDict(content), reply_to=message)
