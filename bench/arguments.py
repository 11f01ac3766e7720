"""Command-line options shared by several benchmarks."""

import argparse
import math
from collections.abc import Callable
from pathlib import Path
from typing import get_args

from appliance.protocol.model_metadata import Encoding
from appliance.protocol.settings import MIN_UPDATES, ExchangeName


def positive(text: str) -> float:
    """Parse a positive number."""
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError("must be positive")
    return float(text)


def at_least(minimum: int) -> Callable[[str], int]:
    """Return a parser for integers from ``minimum`` on."""

    def integer(text: str) -> int:
        if int(text) < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}")
        return int(text)

    return integer


def add_run_options(parser: argparse.ArgumentParser, *, megabytes: float, warm_up: int) -> None:
    """Add the options for the model, the cluster and the length of a run, with these defaults."""
    default = " (default: %(default)s)"
    parser.add_argument("--mb", type=positive, default=megabytes, help=f"the model's size in MB{default}")
    parser.add_argument("--nodes", type=at_least(MIN_UPDATES), default=5, help=f"the cluster's size{default}")
    parser.add_argument("--exchange", choices=get_args(ExchangeName), default="sum", help=f"privacy.exchange{default}")
    parser.add_argument(
        "--compression", choices=get_args(Encoding), default="float32", help=f"delivery.compression{default}"
    )
    add_baseline_option(parser)
    parser.add_argument("--rounds", type=at_least(1), default=2, help=f"measured rounds{default}")
    parser.add_argument("--warm-up", type=at_least(1), default=warm_up, help=f"rounds before them{default}")
    add_process_options(parser)


def add_baseline_option(parser: argparse.ArgumentParser) -> None:
    """Add the option that ``select_releases`` reads."""
    parser.add_argument("--baseline", help="also measure this commit, or this p2pfl-node of a virtual environment")


def add_process_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of every benchmark that starts real processes."""
    parser.add_argument("--timeout", type=positive, default=900, help="a run's limit in seconds (default: %(default)s)")
    parser.add_argument("--logs", type=Path, help="a directory in which to keep the logs of all processes")
