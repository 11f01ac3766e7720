"""Time, memory and exactness of an analysis on four real nodes.

    python -m bench.analysis [--table rotterdam.csv] [--scales 1 10 100 1000]

The analysis has a summary table, a logistic regression, survival curves and a Cox model. The table has 2,982 invented
rows, unless --table names a CSV file with the columns age, nodes, grade, dtime, hormon and death, such as "rotterdam"
of R's survival package. Each scale has a new cluster, whose sites repeat their rows that many times. The time runs from
the study's start to the result, and includes reading the tables. Memory is the peak resident set of the largest
process; a trainer's includes the libraries that it shares. Prints JSON to stdout.
"""

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd

from appliance.common.errors import OperatorError
from appliance.local.cluster import LocalCluster, find_free_base_port
from appliance.local.cluster_checks import agreed_leader, wait_until
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from bench.analysis_reference import SHARES, largest_differences, split_into_sites
from bench.arguments import at_least
from bench.isolation import exit_on_sigterm, load_average

ROWS = 2982
TIMEOUT_S = 3600.0
OPTIONS = {
    "numbers": ["age", "nodes", "grade", "dtime"],
    "categories": {"hormon": [0, 1], "death": [0, 1]},
    "where": {"age": {"from": 18}},
    "analyses": [
        {"method": "summary", "by": "hormon"},
        {"method": "logistic", "outcome": "death", "terms": ["age", "nodes", "hormon"]},
        {"method": "survival", "time": "dtime", "event": "death", "by": "hormon", "step": 30, "until": 3650},
        {"method": "cox", "time": "dtime", "event": "death", "terms": ["age", "nodes", "grade", "hormon"]},
    ],
}
STUDY = Study(
    name="breast", task=TaskSettings("statistics", "table", options=OPTIONS, kind="analysis"), privacy=Privacy("sum")
)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--table", type=Path, help="a CSV file to use instead of invented rows")
    parser.add_argument(
        "--scales", type=at_least(1), nargs="+", default=[1, 10, 100, 1000], help="multiples of the rows"
    )
    arguments = parser.parse_args()
    exit_on_sigterm()
    table = invent_rows() if arguments.table is None else pd.read_csv(arguments.table)
    table = split_into_sites(table[[*OPTIONS["numbers"], *OPTIONS["categories"]]], "age")
    report = {"table": "invented" if arguments.table is None else arguments.table.name, "runs": []}
    for scale in arguments.scales:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
            figures, result = measure(Path(directory), table, scale)
        print(figures, file=sys.stderr)
        report["runs"].append(figures)
        if scale == 1:
            report["differences"] = largest_differences(result.tables, OPTIONS, table)
    json.dump(report, sys.stdout, indent=2)
    print()


def invent_rows():
    """Return invented breast cancer patients, with times in days."""
    rng = np.random.default_rng(0)
    age, nodes = rng.normal(55, 13, ROWS).clip(24, 90).round(), rng.negative_binomial(0.5, 0.16, ROWS)
    grade, hormon = rng.choice([2, 3], ROWS, p=[0.27, 0.73]), (rng.random(ROWS) < 0.05 + 0.15 * (nodes > 0)).astype(int)
    hazard = np.exp(0.016 * (age - 55) + 0.09 * nodes + 0.4 * (grade - 3) - 0.1 * hormon) / 7000
    death, follow_up = rng.exponential(1 / hazard), rng.uniform(1500, 5500, ROWS)
    columns = {"age": age, "nodes": nodes, "grade": grade, "hormon": hormon}
    return pd.DataFrame(columns).assign(dtime=np.ceil(np.minimum(death, follow_up)), death=1 * (death <= follow_up))


def measure(directory, table, scale):
    """Run the analysis on a new cluster. Return its figures and its result."""
    sites = [Data("table", directory / f"site{number}.csv") for number in range(len(SHARES))]
    for number, site in enumerate(sites):
        header, rows = table[table.site == number].drop(columns="site").to_csv(index=False).split("\n", 1)
        site.path.write_text(f"{header}\n{rows * scale}")
    plan = ClusterPlan(
        nodes=len(sites),
        base_port=find_free_base_port(len(sites)),
        data=sites[0],
        data_per_node=tuple(sites),
        task=TaskSettings("tabular"),  # without options, so that no study starts by itself
    )
    with LocalCluster.running(create_cluster(directory / "cluster", plan)) as cluster:
        api = NodeApi(wait_until(lambda: agreed_leader(cluster), "a leader").config.state)
        wait_until(lambda: len(_children(cluster.trainer.pid)) == len(sites), "the trainers")
        started_at, load = time.monotonic(), load_average()
        api.start_study(STUDY, None)
        wait_until(lambda: api.study(STUDY.name).view.state == "finished", "the result", TIMEOUT_S, interval_s=0.1)
        seconds, result = time.monotonic() - started_at, api.result(STUDY.name)
        if result.error:
            raise OperatorError(result.error)
        return {
            "rows": scale * len(table),
            "sums": result.sums,
            "seconds": round(seconds, 1),
            "node_mb": max(_peak_mb(node.process.pid) for node in cluster.nodes),
            "trainer_mb": max(map(_peak_mb, _children(cluster.trainer.pid))),
            "load": round(load, 1),
        }, result


def _children(pid):
    return [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]


def _peak_mb(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return round(next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) * 1024 / 1e6)


if __name__ == "__main__":
    main()
