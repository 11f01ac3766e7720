"""Parses the options, runs a benchmark, and prints the results."""

import argparse
import json
import sys

import bench.trees
from appliance.common.errors import OperatorError
from bench import isolation
from bench.arguments import add_baseline_option, add_process_options, at_least
from bench.public_tables import FLOWER_TABLES
from bench.releases import select_releases
from bench.trees import flower, ours, whole_study


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    try:
        output = options.run(options)
    except OperatorError as error:
        sys.exit(str(error))
    print(json.dumps(output, indent=2))


def _run_round(options: argparse.Namespace) -> dict[str, dict[str, float]]:
    releases = select_releases(options.baseline)
    isolation.enter_namespaces("bench.trees")
    output = {}
    for name, release in releases.items():
        logs = options.logs and options.logs / name
        output[name] = ours.measure_round(release, options.rounds, options.timeout, logs)
        print(f"{name}: {output[name]}", file=sys.stderr, flush=True)
    return output


def _run_study(options: argparse.Namespace) -> dict[str, dict[str, dict[str, float]]]:
    if not isolation.is_isolated():
        flower.ENVIRONMENT.create()
    isolation.enter_namespaces("bench.trees")
    output = {}
    for table in options.tables:
        logs = options.logs and options.logs / table
        output[table] = whole_study.compare(table, options.timeout, logs)
    return output


def _parse_arguments() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.trees", description=bench.trees.__doc__, formatter_class=raw)
    benchmarks = parser.add_subparsers(required=True)
    default = " (default: %(default)s)"

    round_ = benchmarks.add_parser("round")
    round_.set_defaults(run=_run_round)
    round_.add_argument("--rounds", type=at_least(1), default=5, help=f"measured rounds{default}")
    add_baseline_option(round_)
    add_process_options(round_)

    study = benchmarks.add_parser("study")
    study.set_defaults(run=_run_study)
    study.add_argument(
        "--tables", nargs="+", choices=whole_study.TABLES, default=FLOWER_TABLES, help=f"public tables{default}"
    )
    add_process_options(study)
    return parser.parse_args()


if __name__ == "__main__":
    main()
