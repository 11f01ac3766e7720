"""The ServerApp: FedAvg over all five nodes, with centralized evaluation after each round."""

from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from bench.peers.foreign.task import SHARDS, Task, now, report_model

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds."""
    task = Task(None, evaluates=True)

    def evaluate(round_: int, arrays: ArrayRecord) -> MetricRecord:
        at = now()
        accuracy = task.accuracy(arrays.to_numpy_ndarrays())
        report_model(round_, at, accuracy)
        return MetricRecord({"accuracy": accuracy})

    strategy = FedAvg(fraction_train=1.0, fraction_evaluate=0.0, min_train_nodes=SHARDS, min_available_nodes=SHARDS)
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(task.weights()),
        num_rounds=int(context.run_config["rounds"]),
        evaluate_fn=evaluate,
    )
