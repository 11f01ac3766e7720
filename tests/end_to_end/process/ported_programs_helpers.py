"""What ``test_ported_programs.py`` shares with other tests."""

from concurrent.futures import Future
from threading import Thread

from appliance.site.client import SOCKET
from p2pfl_node import Site


def launch(cluster, program):
    """Run ``program(site)`` at each site, and return the futures of its results."""

    def run(node, future):
        try:
            with Site(node.config.state / SOCKET) as site:
                future.set_result(program(site))
        except Exception as error:
            future.set_exception(error)

    futures = {name: Future() for name in cluster.nodes}
    for name, future in futures.items():
        Thread(target=run, args=(cluster[name], future), daemon=True).start()
    return futures
