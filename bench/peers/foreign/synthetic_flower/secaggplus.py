"""FedAvg with SecAgg+, in which every site shares a mask with every other one, as in p2pfl-node."""

from flwr.app import Context
from flwr.client import Client
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.server import LegacyContext, ServerConfig
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import Grid, ServerApp

from bench.peers.foreign.synthetic_flower import numpy_api
from bench.peers.foreign.synthetic_flower.run import SITES


def create_client(context: Context) -> Client:  # noqa: ARG001 - Flower checks the parameter's name
    """Return a site's client."""
    return numpy_api.Client().to_client()


client = ClientApp(client_fn=create_client, mods=[secaggplus_mod])
server = ServerApp()


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run the rounds."""
    config = ServerConfig(num_rounds=int(context.run_config["rounds"]))
    workflow = DefaultWorkflow(SecAggPlusWorkflow(num_shares=SITES, reconstruction_threshold=SITES // 2 + 1))
    workflow(grid, LegacyContext(context, config, numpy_api.ReportingFedAvg()))
