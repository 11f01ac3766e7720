"""Parses the options, measures the cases in turn, and prints the results."""

import argparse
import json
import sys
from collections.abc import Mapping
from typing import get_args

import bench.wan
from appliance.common.errors import OperatorError
from bench import isolation
from bench.arguments import add_run_options, positive
from bench.links.network import Impairment
from bench.peers import flower
from bench.releases import select_releases
from bench.wan.cases import SUITE, Case, FlowerVariant, build_links
from bench.wan.measure import Schedule, measure_case


def main() -> None:
    """Run the command line."""
    parser = _build_parser()
    options = parser.parse_args()
    try:
        cases = _select_cases(options)
    except ValueError as error:
        parser.error(str(error))
    schedule, output = Schedule(options.warm_up, options.rounds, options.timeout), {}
    try:
        baseline = select_releases(options.baseline).get("baseline")
        if not isolation.is_isolated() and any(case.flower for case in cases.values()):
            flower.ENVIRONMENT.create()
        isolation.enter_namespaces("bench.wan")
        for name, case in cases.items():
            print(f"{name} (load {isolation.load_average():.1f})", file=sys.stderr, flush=True)
            output[name] = measure_case(case, schedule, options.logs and options.logs / name, baseline)
    except OperatorError as error:
        sys.exit(str(error))
    print(json.dumps(output, indent=2))
    complete = all(run["all_sites"] for case in output.values() for run in case["runs"].values())
    sys.exit(0 if complete or options.suite is not None else 1)


def _build_parser() -> argparse.ArgumentParser:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.wan", description=bench.wan.__doc__, formatter_class=raw)
    add_run_options(parser, megabytes=10, warm_up=1)
    parser.add_argument(
        "--mbit",
        type=positive,
        nargs="+",
        default=[50.0],
        help="the rates of the last nodes in Mbit/s; the first rate also applies to the rest (default: 50)",
    )
    parser.add_argument("--outbound-only", type=int, nargs="+", default=[], metavar="NODE", help="by number, from 0")
    parser.add_argument("--loss", type=float, default=0.0, help="the percentage of packets lost in each direction")
    parser.add_argument("--delay-ms", type=float, default=0.0, help="the one-way delay between two sites")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the losses")
    parser.add_argument(
        "--congestion-control",
        nargs="+",
        default=[None],
        metavar="NAME",
        help="such as cubic or bbr, with one case for each (default: this machine's)",
    )
    parser.add_argument("--flower", nargs="+", choices=get_args(FlowerVariant), default=[], help="also measure Flower")
    parser.add_argument(
        "--suite",
        nargs="*",
        metavar="CASE",
        choices=list(SUITE),
        help=f"run these cases instead of one from the options, by default all: {', '.join(SUITE)}",
    )
    return parser


def _select_cases(options: argparse.Namespace) -> Mapping[str, Case]:
    if options.suite is not None:
        return {name: SUITE[name] for name in options.suite or SUITE}
    if not (0 <= options.loss < 100 and 0 <= options.delay_ms <= 10_000):
        raise ValueError("--loss must be at least 0 and under 100, and --delay-ms between 0 and 10,000")
    links = build_links(options.nodes, options.mbit, options.outbound_only)
    is_impaired = options.loss or options.delay_ms
    impairment = Impairment(options.loss / 100, options.delay_ms / 1000, options.seed) if is_impaired else None
    return {
        control or "custom": Case(
            options.mb, links, options.exchange, impairment, control, options.flower, [options.compression]
        )
        for control in options.congestion_control
    }


if __name__ == "__main__":
    main()
