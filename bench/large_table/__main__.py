"""Runs one of the benchmarks, and prints its figures as JSON."""

import argparse
import json
import tempfile
from pathlib import Path

import bench.large_table
from bench import isolation
from bench.arguments import at_least
from bench.large_table import reading, site
from bench.releases import select_releases


def main() -> None:
    parser = argparse.ArgumentParser("python -m bench.large_table", description=bench.large_table.__doc__)
    parser.add_argument("benchmark", choices=["reading", "site"])
    parser.add_argument("--rows", type=at_least(10_000), default=10**6, help="the smaller table has a tenth of them")
    parser.add_argument("--baseline", metavar="COMMIT", help="for reading: also measure this release")
    arguments = parser.parse_args()

    if arguments.benchmark == "reading":
        with tempfile.TemporaryDirectory() as root:
            report = reading.compare(select_releases(arguments.baseline), arguments.rows, Path(root))
    else:
        isolation.enter_namespaces("bench.large_table")
        report = {"small": site.measure(arguments.rows // 10), "large": site.measure(arguments.rows)}
    print(json.dumps(report, indent=2))


if __name__ == "__main__":
    main()
