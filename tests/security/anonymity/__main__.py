"""``python -m tests.security.anonymity``: prints the figures of docs/internals/threats.md, in about five minutes."""

import argparse
import random

from tests.security.anonymity.leader import CuriousAggregator
from tests.security.anonymity.observe import Experiment, observe, unequal_speeds
from tests.security.anonymity.relays import expected_success_rate, measure_success_rate

NODES = 5
WINDOW_S = 0.6
DEFENSES = (("the window alone", False, WINDOW_S), ("routing alone", True, 0.0), ("both", True, WINDOW_S))


def main() -> None:
    """Print the success rate of an honest-but-curious aggregator."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--updates", type=int, default=500, help="test updates per row, and as many for training")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    updates, seed = arguments.updates, arguments.seed
    print(f"{updates} updates per row; window {WINDOW_S:g} s. Authors identified by the aggregator, in percent:\n")
    print("| nodes | defense | identified | chance |")
    print("|---|---|---|---|")
    for defense, anonymous_routing, window_s in DEFENSES:
        experiment = Experiment(NODES, anonymous_routing, window_s, unequal_speeds)
        observed = observe(experiment, 2 * updates, seed)
        rate = CuriousAggregator(observed[:updates]).success_rate(observed[updates:])
        print(f"| {NODES} | {defense} | {100 * rate:.1f} | {100 / (NODES - 1):.1f} |", flush=True)
    print("\nAn aggregator that colludes with relays (100,000 routes per row, ignoring timing), in percent:\n")
    print("| nodes | colluders | identified | theory | chance among honest nodes |")
    print("|---|---|---|---|---|")
    for relays, colluders in ((4, 0), (4, 1), (4, 2), (9, 0), (9, 1), (9, 2), (9, 4)):
        rate = measure_success_rate(relays, colluders, 100_000, random.Random(seed))
        expected, chance = expected_success_rate(relays, colluders), 1 / (relays - colluders)
        print(
            f"| {relays + 1} | {colluders} | {100 * rate:.1f} | {100 * expected:.1f} | {100 * chance:.1f} |", flush=True
        )


if __name__ == "__main__":
    main()
