"""FedAvg with the deprecated ``start_server``, which neither polls nor starts a process for each message.

The arguments are ``server ADDRESS ROUNDS`` or ``client ADDRESS``.
"""

import sys

from flwr.client import start_client
from flwr.server import ServerConfig, start_server

from bench.peers.foreign.synthetic_flower.numpy_api import Client, ReportingFedAvg

if __name__ == "__main__":
    if sys.argv[1] == "server":
        config = ServerConfig(num_rounds=int(sys.argv[3]))
        start_server(server_address=sys.argv[2], config=config, strategy=ReportingFedAvg())
    else:
        start_client(server_address=sys.argv[2], client=Client().to_client(), insecure=True)
