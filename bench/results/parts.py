"""The list of benchmarks: each one's command, and the values to extract from its output."""

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from appliance.common.model_metadata import Encoding

Figures = dict[str, list[float]]
SKEWED_ROUNDS = (5, 10)
"""The rounds after which strategies are compared on non-IID data."""


@dataclass(frozen=True, slots=True)
class Part:
    """One benchmark.

    Attributes:
        command: the command line. DATA stands for the MNIST directory; the JSON goes to OUT, or else to stdout.
        extract: extracts the results from that JSON.
        opt_in: run only if ``--only`` names it, because it installs a lot of software.
    """

    command: str
    read: Callable[[Any], Figures]
    by_name_only: bool = False


def _table_one(answer: Any) -> Figures:
    """Extract the accuracies in percent for each seed, averaging over the participants."""
    accuracies: dict[int, dict[str, float]] = {}
    for row in answer["measured"]:
        accuracies.setdefault(row["seed"], {})[row["model"]] = 100 * row["accuracy"]
    starts, aggregated = ([seed.pop(model) for seed in accuracies.values()] for model in ("start", "aggregated"))
    participants = [statistics.fmean(seed.values()) for seed in accuracies.values()]
    return {"start": starts, "participants": participants, "aggregated": aggregated}


def _failover(answer: Any) -> Figures:
    """Extract the median and maximum time from a kill to the next leader and to the next model."""
    found: Figures = {}
    for name in ("leader_s", "model_s"):
        seconds = [kill[name] for kill in answer["measured"]]
        found |= {name: [statistics.median(seconds)], f"worst {name}": [max(seconds)]}
    return found


def _joining(answer: Any) -> Figures:
    """Extract each dataset's mean log loss, and the number of sites over one standard error worse than local-only."""
    sites = [site for table in answer["loss"].values() for site in table.values()]
    found: Figures = {"sites": [len(sites)]}
    for way in ("alone", "together", "own"):
        for table, each in answer["loss"].items():
            found[f"{table} {way}"] = [statistics.fmean(statistics.fmean(site[way]) for site in each.values())]
        more = [[loss - alone for loss, alone in zip(site[way], site["alone"], strict=True)] for site in sites]
        worse = [statistics.fmean(each) > statistics.stdev(each) / len(each) ** 0.5 for each in more]
        found[f"worse {way}"] = [sum(worse)]
    return found


def _rounds(answer: Any) -> Figures:
    names = ("plain_s", "product_s", "round_s")
    return {name: [answer[name]] for name in names} | {"to_plain": answer["to_plain_by_block"]}


def _exchanges(answer: Any) -> Figures:
    return {name: [seconds] for name, seconds in answer["seconds"].items()}


def _sums(answer: Any) -> Figures:
    return {f"{run['parameters']} {run['sites']}": [run["all_but_adding_s"]] for run in answer}


def _scaling(answer: Any) -> Figures:
    return {f"{cost['nodes']} {name}": [cost[name]] for cost in answer for name in ("round_s", "cpu_s", "mb")}


def _large(answer: Any) -> Figures:
    """Extract the round time, and the peak memory in GB of the trainer and of a node over all phases."""
    found: Figures = {}
    for run in answer:
        node_mb = max(run["training_mb"], run["leader_mb"], run["others_mb"])
        found[f"{run['millions']} round_s"] = [run["round_s"]]
        found[f"{run['millions']} node_gb"] = [node_mb / 1000]
        found[f"{run['millions']} trainer_gb"] = [run["trainer_mb"] / 1000]
    return found


def _attacks(answer: Any) -> Figures:
    """Extract the final accuracies in percent."""
    return {
        f"{attack} {strategy}": [100 * accuracies[-1]]
        for attack, row in answer["accuracy_by_round"].items()
        for strategy, accuracies in row.items()
    }


def _strategies(answer: Any, rounds: Sequence[int] = SKEWED_ROUNDS) -> Figures:
    """Extract every seed's accuracy in percent after the given rounds."""
    return {
        f"{strategy} {round_}": [100 * accuracies[round_] for accuracies in seeds]
        for strategy, seeds in answer["accuracy_by_round"].items()
        for round_ in rounds
    }


def _compression(answer: Any) -> Figures:
    return {
        f"{encoding} {name}": [figure]
        for encoding in get_args(Encoding)
        for name, figure in (
            ("mb", answer[encoding]["update_bytes"] / 1e6),
            ("accuracy", 100 * answer[encoding]["accuracies"][-1]),
        )
    }


def _privacy(answer: Any) -> Figures:
    """Extract the accuracy in percent for MNIST, and the AUROC for the fraud dataset."""
    return {
        f"{run['data']} {'none' if run['epsilon'] is None else format(run['epsilon'], 'g')}": [
            100 * run["accuracy"] if run["data"] == "mnist" else run["auroc"]
        ]
        for run in answer
    }


def _peers(answer: Any) -> Figures:
    """Extract each framework's summary. Recovery times are omitted if any recovery timed out."""
    found: Figures = {}
    for key, entry in answer.items():
        for name in ("round_s", "pss_mb", "mb_a_round"):
            found[f"{key} {name}"] = [entry["figures"][name]] if entry["figures"] else []
        seconds = [recovery["next_model_s"] for recovery in entry["recoveries"]]
        found[f"{key} next_model_s"] = [] if None in seconds else seconds
    return found


PARTS: Mapping[str, Part] = {
    "fraud": Part("python -m bench.fraud --seeds 3", dict),
    "joining": Part("python -m bench.personalization", _joining),
    "table1": Part("p2pfl-node experiment table1 --data mnist:DATA --seeds 3 --out OUT", _table_one),
    "failover": Part("p2pfl-node experiment failover --data mnist:DATA --kills 20 --out OUT", _failover),
    "rounds": Part("python -m bench.rounds DATA --rounds 6 --interval 4", _rounds),
    "exchanges": Part("python -m bench.exchanges DATA --turns 4", _exchanges),
    "sums": Part("python -m bench.secagg --sites 5 40", _sums),
    "scaling": Part("python -m bench.scaling --nodes 5 10 20 --exchanges sum --rounds 6 --out OUT", _scaling),
    "large": Part("python -m bench.large_cluster --millions 10 100 --rounds 3 --out OUT", _large),
    "attacks": Part("python -m bench.attacks DATA --images 3000 --out OUT", _attacks),
    "strategies": Part("python -m bench.strategies --data DATA --images 6000 --out OUT", _strategies),
    "digits": Part(
        "python -m bench.strategies mean fedavgm fedadam fedyogi --rounds 40 --out OUT",
        lambda answer: _strategies(answer, [40]),
    ),
    "compression": Part("python -m bench.compression DATA --out OUT", _compression),
    "privacy": Part("python -m bench.privacy DATA", _privacy),
    "peers": Part("python -m bench.peers DATA --rounds 5 --repeats 2 --out OUT", _peers, by_name_only=True),
}
