"""FedAvg with Flower's Message API."""

from collections.abc import Iterable

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from bench.peers.foreign.synthetic_flower.run import MEGABYTES, SITES, report_model
from bench.peers.foreign.synthetic_model import SAMPLES, add_noise, initial_weights

client = ClientApp()
server = ServerApp()


class ReportingFedAvg(FedAvg):
    """Reports each global model to the benchmark."""

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate one round."""
        messages = list(replies)
        arrays, metrics = super().aggregate_train(server_round, messages)
        report_model(sum(not message.has_error() for message in messages))
        return arrays, metrics


@client.train()
def train(message: Message, _: Context) -> Message:
    """Return the model in the message with a small change."""
    arrays = ArrayRecord(add_noise(message.content["arrays"].to_numpy_ndarrays()))
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": SAMPLES})}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds."""
    strategy = ReportingFedAvg(fraction_evaluate=0.0, min_train_nodes=SITES, min_available_nodes=SITES)
    report_model(0)
    strategy.start(grid, ArrayRecord(initial_weights(MEGABYTES)), num_rounds=int(context.run_config["rounds"]))
