"""What ``test_studies.py`` shares with other tests."""

import contextlib

from msgspec.structs import replace

from tests.end_to_end.flower.environments import (
    run_config_option,
)
from tests.end_to_end.process.bundle_cluster import BundleCluster

TOLERANCE = 1e-6
CRASH_MARKER = "markers/crashed"


@contextlib.contextmanager
def started(folder, pythons):
    with contextlib.closing(BundleCluster(folder, 4, accept_code=True)) as cluster:
        for site, (node, python) in enumerate(zip(cluster.nodes.values(), pythons, strict=True)):
            marker = folder / CRASH_MARKER
            marker.parent.mkdir(exist_ok=True)  # confined code can create no file beside the cluster
            node_config = {"partition-id": site, "num-partitions": 4, "crash": str(marker) * (site == 2)}
            node.reconfigure(
                data={"digits": replace(node.config.data["digits"], node_config=node_config)},
                trainer=replace(node.config.trainer, python=python),
                models=replace(node.config.models, keep=2, hourly=0, daily=0),
            )
        cluster.start()
        cluster.wait_leader()
        yield cluster


def start(cluster, name, app, run_config, *options):
    cluster.run("study", "new", name, "--flower", app, *run_config_option(run_config), *options)
    path = cluster.work_dir / f"{name}.toml"
    if "quorum" not in path.read_text():
        path.write_text(path.read_text().replace("[rounds]", "[rounds]\nquorum = 4"))
    cluster.run("study", "start", path)
