"""Parses the options, runs a benchmark, and prints the results."""

import argparse
import json
import sys

import bench.trees
from appliance.common.errors import OperatorError
from bench import isolation
from bench.arguments import add_process_options, at_least
from bench.public_tables import FLOWER_TABLES
from bench.trees import flower, whole_study


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    try:
        output = _run_study(options)
    except OperatorError as error:
        sys.exit(str(error))
    print(json.dumps(output, indent=2))


def _run_study(options: argparse.Namespace) -> dict[str, list[float]]:
    if not isolation.is_isolated():
        flower.ENVIRONMENT.create()
    isolation.enter_namespaces("bench.trees")
    output: dict[str, list[float]] = {}
    for table in options.tables:
        for number in range(options.runs):
            logs = options.logs and options.logs / table / str(number)
            for framework, figures in whole_study.compare(table, options.timeout, logs).items():
                for key, value in figures.items():
                    output.setdefault(f"{table} {framework} {key}", []).append(value)
    return output


def _parse_arguments() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.trees", description=bench.trees.__doc__, formatter_class=raw)
    parser.add_argument(
        "--tables",
        nargs="+",
        choices=whole_study.TABLES,
        default=FLOWER_TABLES,
        help="public tables (default: %(default)s)",
    )
    parser.add_argument("--runs", type=at_least(1), default=5, help="runs of each framework (default: %(default)s)")
    add_process_options(parser)
    return parser.parse_args()


if __name__ == "__main__":
    main()
