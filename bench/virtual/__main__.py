"""Parses the options, runs each case with each release, and prints the results."""

import argparse
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import bench.virtual
from appliance.common.errors import OperatorError
from appliance.protocol.settings import MIN_UPDATES
from bench.arguments import at_least
from bench.releases import Release

STUDY_CASES = ("count", "other-sites", "fast-sites", "scripts")


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    output: dict[str, dict[str, Any]] = {}
    try:
        releases = {"current": Release()}
        if options.baseline is not None:
            releases["baseline"] = Release.at_commit(options.baseline)
        # CPU time needs a quiet machine, whereas virtual time does not depend on the load.
        workers = 1 if options.benchmark == "history" else len(releases)
        with ThreadPoolExecutor(workers) as pool:
            runs = {
                name: pool.submit(_measure, each, options.benchmark, options.cases) for name, each in releases.items()
            }
        for name, run in runs.items():
            for case, figures in run.result().items():
                output.setdefault(case, {})[name] = figures
    except OperatorError as error:
        sys.exit(str(error))
    print(json.dumps(output, indent=2))


def _measure(release: Release, benchmark: str, cases: list[object]) -> dict[str, Any]:
    command = [release.python, "-P", "-m", f"bench.virtual.{benchmark}", *map(str, cases)]
    environment = {**os.environ, "PYTHONPATH": release.python_path, "PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1"}
    result = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=False)
    if result.returncode != 0:
        raise OperatorError(f"the benchmark failed with the code in {release.python_path}")
    return json.loads(result.stdout)


def _round_case(text: str) -> str | int:
    if text == "trees":
        return text
    return at_least(MIN_UPDATES)(text)


def _parse_arguments() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.virtual", description=bench.virtual.__doc__, formatter_class=raw)
    benchmarks = parser.add_subparsers(dest="benchmark", required=True)
    history = benchmarks.add_parser("history")
    history.add_argument("--studies", dest="cases", type=at_least(1), nargs="+", default=[1, 300, 1000])
    rounds = benchmarks.add_parser("rounds")
    rounds.add_argument("--cases", type=_round_case, nargs="+", default=["trees", 20, 40])
    studies = benchmarks.add_parser("studies")
    studies.add_argument("--cases", choices=STUDY_CASES, nargs="+", default=STUDY_CASES)
    studies.set_defaults(baseline=None)
    for each in (history, rounds):
        each.add_argument("--baseline", metavar="COMMIT", help="also measure this commit")
    return parser.parse_args()


if __name__ == "__main__":
    main()
