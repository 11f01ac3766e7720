"""Times each feature through the command line and Python, beside what a user would do instead.

    python -m bench.features

Three real nodes have 5,000 rows and 40 images each, or ten times as many. A feature's CPU time includes that of all
nodes. Its alternative works on the pooled data, in one process. A table goes to standard error, with the worst ratio
first, and JSON to standard output. "growth" is the feature's time on the large input, divided by that on the small one.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path

from bench.arguments import add_baseline_option
from bench.features.cases import CASES, Case
from bench.features.inputs import SCALES, write_inputs
from bench.features.runs import Workbench
from bench.releases import Release, select_releases

Figures = dict[str, float]


def measure_case(bench: Workbench, case: Case) -> Figures:
    for action in case.before:
        bench.measure(action)
    cost = bench.measure(case.action)
    for action in case.after:
        bench.measure(action)
    bench.await_idle_nodes()
    alternative = bench.measure(case.alternative)

    seconds = cost.elapsed_s if case.is_latency else cost.cpu_s
    alternative_s = alternative.elapsed_s if case.is_latency else alternative.cpu_s
    return {
        "s": seconds,
        "elapsed_s": cost.elapsed_s,
        "mb": cost.mb,
        "alternative_s": alternative_s,
        "alternative_mb": alternative.mb,
        "ratio": seconds / alternative_s,
    }


def measure_size(release: Release, size: str) -> dict[str, Figures]:
    """Return the figures of each case, by its name."""
    results = {}
    with tempfile.TemporaryDirectory() as directory:
        write_inputs(Path(directory), SCALES[size])
        bench = Workbench(Path(directory), release)
        with bench.running_nodes():
            bench.await_idle_nodes()
            for case in CASES:
                results[case.name] = measure_case(bench, case)
                print(f"{size}: {case.name}: {results[case.name]['s']:.3g} s", file=sys.stderr)
    return results


def print_table(sizes: dict[str, dict[str, Figures]]) -> None:
    rows = [(figures, name, size) for size, cases in sizes.items() for name, figures in cases.items()]
    rows.sort(key=lambda row: row[0]["ratio"], reverse=True)
    print(f"\n{'':39}{'ratio':>6}{'s':>8}{'instead':>8}{'MB':>6}{'inst.':>6}{'growth':>7}", file=sys.stderr)
    for figures, name, size in rows:
        times = f"{figures['ratio']:6.1f}{figures['s']:8.3f}{figures['alternative_s']:8.3f}"
        memory = f"{figures['mb']:6.0f}{figures['alternative_mb']:6.0f}"
        growth = ""
        if size == "large" and "small" in sizes:
            growth = f"{figures['s'] / sizes['small'][name]['s']:7.1f}"
        print(f"{name:33}{size:6}{times}{memory}{growth}", file=sys.stderr)


def main() -> None:
    """Run the command line."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.features", description=__doc__, formatter_class=raw)
    parser.add_argument("--sizes", nargs="+", choices=SCALES, default=list(SCALES), help="the inputs (default: both)")
    add_baseline_option(parser)
    arguments = parser.parse_args()

    output = {}
    for label, release in select_releases(arguments.baseline).items():
        # The baseline shows what has changed, for which the small input is enough.
        chosen = arguments.sizes if label == "current" else arguments.sizes[:1]
        sizes = {size: measure_size(release, size) for size in chosen}
        print_table(sizes)
        for size, cases in sizes.items():
            output |= {f"{label} {size} {name}": figures for name, figures in cases.items()}
    print(json.dumps(output, indent=2))


if __name__ == "__main__":
    main()
