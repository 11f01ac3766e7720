"""A ServerApp for each case that a study must reproduce, refuse or pause."""

import socket

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as flower

app = ServerApp()


class Scheduled(flower.FedAvg):
    """FedAvg whose ``rule(self, round, node)`` gives the learning rate, or 0 to stop."""

    def __init__(self, rule, message_type="train"):
        super().__init__()
        self.rule, self.message_type, self.losses, self.extra = rule, message_type, [9e9, 8e9], {}

    def configure_train(self, server_round, arrays, config, grid):
        self.last_weight = arrays["10"].numpy()[0]
        for node in grid.get_node_ids():
            if rate := self.rule(self, server_round, node):
                content = RecordDict({"arrays": arrays, "config": ConfigRecord({"lr": rate, **self.extra})})
                yield Message(content, node, self.message_type)

    def aggregate_evaluate(self, server_round, replies):
        metrics = super().aggregate_evaluate(server_round, replies)
        self.losses.append(metrics["loss"])
        return metrics


class Echoing(Scheduled):
    def aggregate_train(self, server_round, replies):
        self.extra = {"peer": min(each.content["flags"]["host"] for each in replies).upper()}
        return super().aggregate_train(server_round, replies)


class Parsing(Scheduled):
    def aggregate_train(self, server_round, replies):
        print([int(each.content["flags"]["host"].split("-")[1]) for each in replies])
        return super().aggregate_train(server_round, replies)


class Filtering(flower.FedAvg):
    def __init__(self, keeps):
        super().__init__()
        self.keeps = keeps

    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, [each for each in replies if self.keeps(each.content)] or replies)


class Capping(flower.FedAvg):
    def aggregate_train(self, server_round, replies):
        for metrics in (each.content["metrics"] for each in replies):
            metrics["num-examples"] = min(metrics["num-examples"], 1000)
        return super().aggregate_train(server_round, replies)


class Postprocessing(flower.FedAvg):
    def __init__(self, change, first_round=1, **options):
        super().__init__(**options)
        self.change, self.first_round = change, first_round

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        if server_round < self.first_round:
            return arrays, metrics
        return ArrayRecord(
            {name: Array(np.asarray(self.change(each.numpy()))) for name, each in arrays.items()}
        ), metrics


def private(noise, norm):
    return flower.DifferentialPrivacyServerSideFixedClipping(flower.FedAvg(), noise, norm, 4)


CASES = {
    **{name: getattr(flower, name) for name in ("FedAvg", "FedAdam", "FedYogi", "FedAdagrad", "FedMedian", "Krum")},
    "FedProx": lambda: flower.FedProx(proximal_mu=0.1),
    "FedAvgM": lambda: flower.FedAvgM(server_learning_rate=0.7, server_momentum=0.6),
    "other-weights": lambda: flower.FedAvg(weighted_by_key="batches"),
    "schedule": lambda: Scheduled(lambda _, number, node: 0.1 / number),
    "FedTrimmedAvg": lambda: flower.FedTrimmedAvg(beta=0.25),
    "QFedAvg": lambda: flower.QFedAvg(client_learning_rate=0.1),
    "noise": lambda: private(0.1, 1.0),
    "clipping": lambda: private(0.0, 5.0),
    "filtering": lambda: Filtering(lambda reply: reply["flags"]["usable"]),
    "min-examples": lambda: Filtering(lambda reply: reply["metrics"]["num-examples"] >= 50),
    "max-weight": Capping,
    "last-noise": lambda: Postprocessing(lambda values: values + np.random.normal(), 2, fraction_evaluate=0),
    "parsing": lambda: Parsing(lambda *_: 0.1),
    "sampling": lambda: flower.FedAvg(fraction_train=0.5),
    "more-nodes": lambda: flower.FedAvg(min_available_nodes=10),
    "by-site": lambda: Scheduled(lambda _, number, node: 0.1 + node % 2 / 10),
    "plateau": lambda: Scheduled(lambda self, *_: 0.1 if self.losses[-1] < self.losses[-2] else 0.01),
    "early-stopping": lambda: Scheduled(lambda self, *_: 0.1 * (self.losses[-1] < self.losses[-2])),
    # Only real values trigger these rules.
    "loss-threshold": lambda: Scheduled(lambda self, *_: 0.01 if 2 < self.losses[-1] < 5 else 0.1),
    "model-threshold": lambda: Scheduled(lambda self, *_: 0.01 if 0.2 < self.last_weight < 0.5 else 0.1),
    # No synthetic update exceeds this norm.
    "loose-clipping": lambda: private(0.0, 1e9),
    "own-noise": lambda: Postprocessing(lambda values: values + np.random.normal(0, 1e-5, values.shape)),
    "echo": lambda: Echoing(lambda *_: 0.1),
    "query": lambda: Scheduled(lambda *_: 0.1, "query"),
    "network": lambda: socket.create_connection(("tracker.invalid", 443)),
}


@app.main()
def main(grid, context):
    strategy = CASES[context.run_config["case"]]()
    # Flower's QFedAvg fails on integers, and the FedAvgM of older releases on scalars.
    version = {"QFedAvg": np.ones(1), "FedAvgM": np.array([3])}.get(context.run_config["case"], np.array(3))
    initial = ArrayRecord([*np.zeros((11, 1)), version])
    result = strategy.start(grid, initial, context.run_config["rounds"], train_config=ConfigRecord({"lr": 0.1}))
    np.savez("final_model", *result.arrays.to_numpy_ndarrays())
