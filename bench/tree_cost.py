"""The time and memory of a generated study with trees on three real nodes, beside LightGBM for as many trees.

The table is invented: 30 numeric columns and two classes. CPU time covers nodes and trainers from the study's start to
its end, with reading the tables. LightGBM gets the pooled training rows from memory, with its defaults and one thread.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from pathlib import Path

import lightgbm
import pandas as pd

from appliance.aggregation.trees.forest import parse_forest
from appliance.local.cluster import LocalCluster, find_free_base_port
from appliance.local.cluster_checks import agreed_leader, wait_until
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, TaskSettings
from appliance.sdk.client import NodeApi
from bench.arguments import at_least
from bench.invented_table import invent_rows
from bench.isolation import exit_on_sigterm
from bench.tabular import generate_study

SITES, TIMEOUT_S = 3, 3600.0


def main():
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=at_least(300), nargs="+", default=[5000, 250_000, 1_000_000])
    arguments, report = parser.parse_args(), {}
    exit_on_sigterm()
    for rows in arguments.rows:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            report[rows] = measure(rows, Path(folder))
        print(rows, report[rows], file=sys.stderr)
    print(json.dumps(report, indent=2))


def measure(rows, folder):
    x, y = invent_rows(rows)
    sites = [Data("table", folder / f"site{number}.parquet") for number in range(SITES)]
    for number, site in enumerate(sites):
        pd.DataFrame(x[number::SITES]).add_prefix("x").assign(label=y[number::SITES]).to_parquet(site.path)
    study = generate_study(sites[0].path, "label", "trees")
    plan = ClusterPlan(
        nodes=SITES,
        base_port=find_free_base_port(SITES),
        data=sites[0],
        data_per_node=tuple(sites),
        task=TaskSettings("tabular"),
    )
    with LocalCluster.running(create_cluster(folder / "cluster", plan)) as cluster:
        api = NodeApi(wait_until(lambda: agreed_leader(cluster), "a leader").config.state)
        wait_until(lambda: len(descendants(cluster.trainer.pid)) >= SITES, "the trainers")
        start, start_cpu_s = time.monotonic(), usage()[0]
        api.start_study(study, None)
        wait_until(lambda: api.study(study.name).view.state == "finished", "the study's end", TIMEOUT_S, 0.5)
        seconds, (cpu_s, megabytes) = time.monotonic() - start, usage()
        last = api.lineage(study.name)[-1]
        trees = parse_forest(bytes(api.model(last))).finished_trees
    start, training = time.process_time(), slice(rows * 4 // 5)
    lightgbm.train(
        {"objective": "binary", "num_threads": 1, "verbosity": -1}, lightgbm.Dataset(x[training], y[training]), trees
    )
    ratio = (cpu_s - start_cpu_s) / (time.process_time() - start)
    return {
        "rounds": last.study_round,
        "seconds": seconds,
        "cpu_s": cpu_s - start_cpu_s,
        "ratio": ratio,
        "mb": megabytes,
    }


def descendants(pid):
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [each for child in children for each in (child, *descendants(child))]


def usage():
    """Return the CPU seconds of all processes below this one, and the peak memory of the largest in MB."""
    folders = [Path("/proc", pid) for pid in descendants(os.getpid())]
    ticks = sum(sum(map(int, (each / "stat").read_text().rpartition(")")[2].split()[11:15])) for each in folders)
    lines = (line for each in folders for line in (each / "status").read_text().splitlines())
    return ticks / os.sysconf("SC_CLK_TCK"), max(int(line.split()[1]) for line in lines if "VmHWM" in line) * 1024 / 1e6


if __name__ == "__main__":
    main()
