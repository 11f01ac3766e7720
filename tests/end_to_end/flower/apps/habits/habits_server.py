"""Flower's FedAvg and FedAvgM in both APIs, with the habits of ordinary apps that synthetic replies upset."""

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as legacy
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as flower
from habits_client import SECRET_CODE, initial_model

MOMENTUM = {"server_learning_rate": 0.7, "server_momentum": 0.6}
NAMES = {"site-names": dict(enumerate("abcd")), "site-names-from-1": dict(enumerate("abcd", 1))}


def evaluate_centrally(habits, number, arrays):
    if "overflow" in habits and abs(arrays[0]).max() > 1:
        raise ValueError("Input contains NaN")
    if "variance" in habits and not 0 < arrays[1].min() <= arrays[1].max() < 2e-3:
        raise ValueError("Input contains NaN")
    if "typo" in habits and number:
        print("the last words")
        arrays.mean()


def read_metrics(habits, replies):
    for metrics in replies:
        for habit in NAMES.keys() & habits:
            print(NAMES[habit][metrics["site"]])
        if "known-code" in habits:
            print({SECRET_CODE: "known"}[metrics["code"]])
    return {}


class Clipping(flower.FedAvg):
    def aggregate_train(self, server_round, replies):
        for reply in replies:
            arrays = reply.content["arrays"]
            arrays["0"] = Array(arrays["0"].numpy().clip(-9, 9))
        return super().aggregate_train(server_round, replies)


class Echoing(flower.FedAvg):
    code = 0

    def configure_train(self, server_round, arrays, config, grid):
        return super().configure_train(server_round, arrays, ConfigRecord({"code": self.code}), grid)

    def aggregate_train(self, server_round, replies):
        self.code = replies[0].content["metrics"]["code"]
        return super().aggregate_train(server_round, replies)


def run_loop(grid, model, settings, habits):
    """A hand-written FedAvg, weighted by a metric whose name does not tell that it is a count."""
    for number in range(settings["rounds"]):
        content = RecordDict({"arrays": ArrayRecord(model)})
        replies = grid.send_and_receive([Message(content, node, "train") for node in grid.get_node_ids()])
        metrics = [reply.content["metrics"] for reply in replies]
        read_metrics(habits, metrics)
        updates = [reply.content["arrays"].to_numpy_ndarrays() for reply in replies]
        weights = np.array([each["rows"] for each in metrics]) / sum(each["rows"] for each in metrics)
        model = [np.tensordot(weights, layers, 1) for layers in zip(*updates, strict=True)]
        evaluate_centrally(habits, number + 1, model)


def run_strategy(grid, model, settings, habits):
    strategies = {"FedAvg": flower.FedAvg, "FedAvgM": flower.FedAvgM, "Clipping": Clipping, "Echoing": Echoing}
    options = MOMENTUM if settings["strategy"] == "FedAvgM" else {}
    strategy = strategies[settings["strategy"]](
        fraction_evaluate=float("no-evaluation" not in habits),
        train_metrics_aggr_fn=lambda replies, _: MetricRecord(read_metrics(habits, [r["metrics"] for r in replies])),
        **options,
    )
    strategy.start(
        grid,
        ArrayRecord(model),
        settings["rounds"],
        evaluate_fn=lambda number, arrays: evaluate_centrally(habits, number, arrays.to_numpy_ndarrays()),
    )


def run_legacy_strategy(grid, context, model, habits):
    settings = context.run_config
    options = {"FedAvg": {}, "copying": {"inplace": False}, "FedAvgM": MOMENTUM}[settings["strategy"]]
    strategy_class = legacy.FedAvgM if settings["strategy"] == "FedAvgM" else legacy.FedAvg
    strategy = strategy_class(
        initial_parameters=ndarrays_to_parameters(model),
        min_available_clients=4,
        min_fit_clients=4,
        fraction_evaluate=float("no-evaluation" not in habits),
        evaluate_fn=lambda number, arrays, _: evaluate_centrally(habits, number, arrays),
        fit_metrics_aggregation_fn=lambda replies: read_metrics(habits, [metrics for _, metrics in replies]),
        **options,
    )
    components = ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=settings["rounds"]))
    ServerApp(server_fn=lambda _: components)(grid, context)


def app(grid, context):
    settings = context.run_config
    habits = settings["habit"].split(",")
    model = initial_model(settings["dtype"])
    if settings["api"] == "numpy":
        run_legacy_strategy(grid, context, model, habits)
    elif settings["strategy"] == "loop":
        run_loop(grid, model, settings, habits)
    else:
        run_strategy(grid, model, settings, habits)
