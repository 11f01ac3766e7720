"""The ServerApp: FedAvg, with a central evaluation after each round."""

import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from digits import task

app = ServerApp()


def evaluate_centrally(_, arrays):
    model = task.network()
    model.load_state_dict(arrays.to_torch_state_dict())
    images, labels = task.read_rows(slice(task.CENTRAL_ROWS))
    return MetricRecord(task.evaluate(model, images, labels))


@app.main()
def main(grid, context):
    torch.manual_seed(0)
    strategy = FedAvg(min_train_nodes=3, min_available_nodes=3)
    initial_arrays = ArrayRecord(task.network().state_dict())

    result = strategy.start(
        grid=grid,
        initial_arrays=initial_arrays,
        train_config=ConfigRecord({"lr": context.run_config["learning-rate"]}),
        num_rounds=context.run_config["num-server-rounds"],
        evaluate_fn=evaluate_centrally,
    )
    torch.save(result.arrays.to_torch_state_dict(), context.run_config["output"])
