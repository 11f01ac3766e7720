"""The list of benchmarks: each one's command, and the values to extract from its output."""

import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from appliance.demo.experiment.learning_rate import LEARNING_RATES
from bench.round_cost import SIZES_MB

Results = dict[str, list[float]]


@dataclass(frozen=True, slots=True)
class Benchmark:
    """One benchmark.

    Attributes:
        command: the command line. DATA stands for the MNIST directory; the JSON goes to OUT, or else to stdout.
        extract: extracts the results from that JSON.
        opt_in: run only if ``--only`` names it, because it needs a lot of other software.
    """

    command: str
    extract: Callable[[Any], Results]
    opt_in: bool = False


def _table_one(output: Any) -> Results:
    """Extract the accuracies in percent and the losses for each seed, averaging over the participants."""
    groups: dict[tuple[int, str], list[Any]] = {}
    for row in output["measured"]:
        model = row["model"] if row["model"] in ("start", "aggregated") else "participants"
        groups.setdefault((row["seed"], model), []).append(row)

    results: Results = {}
    for (_, model), rows in groups.items():
        results.setdefault(model, []).append(statistics.fmean(100 * row["accuracy"] for row in rows))
        results.setdefault(f"{model} loss", []).append(statistics.fmean(row["loss"] for row in rows))
    return results


def _learning_rate(output: Any) -> Results:
    """Extract the last global model's loss and accuracy in percent for each rate; no value if training diverged."""
    last_round = output["settings"]["rounds"]
    results: Results = {}
    for rate in LEARNING_RATES:
        rows = [row for row in output["measured"] if (row["learning_rate"], row["round"]) == (rate, last_round)]
        results[f"{rate:g} loss"] = [row["loss"] for row in rows]
        results[f"{rate:g} accuracy"] = [100 * row["accuracy"] for row in rows]
    return results


def _failover(output: Any) -> Results:
    """Extract the median and maximum time from a kill to the next leader and to the next model."""
    results: Results = {}
    for name in ("leader_s", "model_s"):
        seconds = [kill[name] for kill in output["measured"]]
        results |= {name: [statistics.median(seconds)], f"worst {name}": [max(seconds)]}
    return results


def _personalization(output: Any) -> Results:
    """Extract each dataset's mean log loss, and the number of sites over one standard error worse than local-only.

    Also count the test sets, one per site and seed, on which the default prediction is worse than the global model.
    """
    sites = [site for table in output["loss"].values() for site in table.values()]
    results: Results = {"sites": [len(sites)]}
    for method in ("alone", "together", "own"):
        for table, values in output["loss"].items():
            results[f"{table} {method}"] = [
                statistics.fmean(statistics.fmean(site[method]) for site in values.values())
            ]
        differences = [
            [loss - alone for loss, alone in zip(site[method], site["alone"], strict=True)] for site in sites
        ]
        worse = [statistics.fmean(values) > statistics.stdev(values) / len(values) ** 0.5 for values in differences]
        results[f"worse {method}"] = [sum(worse)]
    for table, values in output["loss"].items():
        pairs = [pair for site in values.values() for pair in zip(site["own"], site["together"], strict=True)]
        results[f"{table} tests"] = [len(pairs)]
        results[f"{table} losses"] = [sum(own > together for own, together in pairs)]
    return results


def _faults(output: Any) -> Results:
    """Extract every seed's score, and count the runs with shared site metrics in which the fault was reported."""
    results: Results = {}
    for run in output:
        results.setdefault(f"{run['fault']} {run['dataset']} {run['defence']}", []).append(run["score"])
        if run["defence"] == "shared":
            is_reported = any(run[event] for event in ("large", "outliers", "warned", "pause"))
            results.setdefault(f"{run['fault']} reported", [0])[0] += is_reported
            results.setdefault(f"{run['fault']} runs", [0])[0] += 1
    return results


def _false_alarms(output: Any) -> Results:
    events = ("rollbacks", "large", "outliers", "column_warnings", "label_warnings")
    return {
        "studies": [len(output)],
        "sites": [sum(len(run["sizes"]) for run in output)],
        **{event: [sum(len(run[event]) for run in output)] for event in events},
    }


def _scaling(output: Any) -> Results:
    return {f"{cost['nodes']} {name}": [cost[name]] for cost in output for name in ("round_s", "cpu_s", "mb")}


def _attacks(output: Any) -> Results:
    """Extract the final accuracies in percent."""
    return {
        f"{attack} {strategy}": [100 * accuracies[-1]]
        for attack, row in output["accuracy_by_round"].items()
        for strategy, accuracies in row.items()
    }


def _peers(output: Any) -> Results:
    """Extract each framework's summary. Recovery times are omitted if any recovery timed out."""
    results: Results = {}
    for key, entry in output.items():
        for name in ("round_s", "mb_a_round"):
            results[f"{key} {name}"] = [entry["figures"][name]] if entry["figures"] else []
        seconds = [recovery["next_model_s"] for recovery in entry["recoveries"]]
        results[f"{key} next_model_s"] = [] if None in seconds else seconds
    return results


def _optional(value: float | None) -> list[float]:
    return [] if value is None else [value]


def _links(output: Any) -> Results:
    """Extract each case's bounds and each framework's run. An incomplete run has no time and no traffic."""
    results: Results = {}
    for name, case in output.items():
        results |= {f"{name} {key}": [case[key]] for key in ("aggregator_bound_s", "all_reduce_bound_s", "tcp_mbit")}
        results[f"{name} tcp_round_s"] = _optional(case["tcp_round_s"])
        for framework, run in case["runs"].items():
            values = {key: run[key] for key in ("round_s", "elections")}
            values["sites"] = min(run["updates"], default=None)
            values["models_sent"] = max(run["models_sent"] or [], default=None)
            results |= {f"{name} {framework} {key}": _optional(value) for key, value in values.items()}
    return results


def _peak_memory(output: Any) -> Results:
    """Extract the memory and the round time of each release or size. An incomplete run has none."""
    costs = {case: cost for case, cost in output.items() if isinstance(cost, dict)}
    return {f"{case} {key}": _optional(cost[key]) for case, cost in costs.items() for key in ("peak_mb", "round_s")}


def _sizes(output: Any) -> Results:
    """Extract each size's figures. A size that was refused, stopped or not run has none."""
    results: Results = {}
    for mb in SIZES_MB:
        cost = output.get(str(mb))
        values = {}
        if cost is not None and not cost["failure"]:
            values = cost | {"sites": min(cost["updates"])}
        for key in ("round_s", "cpu_s", "node_disk_mb", "site_disk_mb", "peak_mb", "elections", "sites"):
            results[f"{mb} {key}"] = _optional(values.get(key))
    return results


def _by_case(output: Any) -> Results:
    return {f"{case} {key}": [value] for case, figures in output.items() for key, value in figures.items()}


def _mean_and_range(output: Any) -> Results:
    summaries = {
        case: {"mean": statistics.mean(runs), "min": min(runs), "max": max(runs)} for case, runs in output.items()
    }
    return _by_case(summaries)


def _mean_and_deviation(output: Any) -> Results:
    summaries = {case: {"mean": statistics.mean(runs), "sd": statistics.stdev(runs)} for case, runs in output.items()}
    return _by_case(summaries)


def _by_case_and_release(output: Any) -> Results:
    return {f"{case} {key}": values for case, runs in output.items() for key, values in _by_case(runs).items()}


BENCHMARKS: Mapping[str, Benchmark] = {
    "trees": Benchmark("python -m bench.tabular --nine", _by_case, opt_in=True),
    "network": Benchmark("python -m bench.tabular --model network --nine", _by_case, opt_in=True),
    "network_further": Benchmark("python -m bench.tabular --model network --further", _by_case, opt_in=True),
    "network_sites": Benchmark(
        "python -m bench.tabular --model network --tables churn --sites 40", _by_case, opt_in=True
    ),
    "large_site": Benchmark("python -m bench.large_table", _by_case, opt_in=True),
    "intervals": Benchmark("python -m bench.intervals", _by_case, opt_in=True),
    "monotone": Benchmark("python -m bench.monotone", _by_case, opt_in=True),
    "validation": Benchmark("python -m bench.validation", _by_case, opt_in=True),
    "tree_study": Benchmark("python -m bench.trees --tables credit", dict, opt_in=True),
    "features": Benchmark("python -m bench.features --baseline 03327f4fa", _by_case, opt_in=True),
    "simulate": Benchmark("python -m bench.simulate_cost --baseline 03327f4fa", dict, opt_in=True),
    "label_skew": Benchmark(
        "python -m bench.label_skew frozen-federated frozen-federated-lda frozen-classes-lda frozen-pooled",
        _mean_and_range,
        opt_in=True,
    ),
    "label_skew_tuned": Benchmark(
        "python -m bench.label_skew tuned-federated-lda tuned-pooled --rounds 10", _mean_and_range, opt_in=True
    ),
    "scripts": Benchmark("python -m bench.scripts DATA", dict, opt_in=True),
    "flamby": Benchmark("python -m bench.scripts.flamby DATA", _mean_and_deviation, opt_in=True),
    "joining": Benchmark("python -m bench.personalization", _personalization),
    "table1": Benchmark("p2pfl-node experiment table1 --data mnist:DATA --seeds 3 --out OUT", _table_one),
    "learning_rate": Benchmark(
        "p2pfl-node experiment learning-rate --data mnist:DATA --rounds 1 --out OUT", _learning_rate
    ),
    "failover": Benchmark("p2pfl-node experiment failover --data mnist:DATA --kills 20 --out OUT", _failover),
    "trial_failover": Benchmark("python -m bench.trial_failover", _by_case),
    "history": Benchmark("python -m bench.virtual history", _by_case_and_release),
    "virtual_rounds": Benchmark("python -m bench.virtual rounds", _by_case_and_release),
    "virtual_studies": Benchmark("python -m bench.virtual studies", _by_case_and_release),
    "side_by_side": Benchmark("python -m bench.side_by_side", _by_case),
    "scaling": Benchmark("python -m bench.scaling --nodes 5 10 20 --exchanges sum --rounds 6 --out OUT", _scaling),
    "links": Benchmark("python -m bench.wan --suite base ten lossy uneven sealed", _links, opt_in=True),
    "long_link": Benchmark("python -m bench.wan --suite long", _links, opt_in=True),
    "sealed_memory": Benchmark(
        "python -m bench.round_cost --exchange sealed --mb 400 --nodes 3 --warm-up 1 --rounds 1", _peak_memory
    ),
    "optimizer_memory": Benchmark(
        "python -m bench.round_cost --strategy fedadam --mb 100 --nodes 3 --warm-up 1 --rounds 2 --baseline 03327f4fa",
        _peak_memory,
    ),
    "optimizer_size": Benchmark(
        "python -m bench.round_cost --strategy fedadam --sizes 1000 --warm-up 1 --rounds 1 --timeout 7200",
        _peak_memory,
        opt_in=True,
    ),
    "sizes": Benchmark(
        "python -m bench.round_cost --sizes 100 1000 2000 --warm-up 1 --rounds 1 --timeout 7200", _sizes, opt_in=True
    ),
    "exchange": Benchmark("python -m bench.peers.exchange --baseline 03327f4fa", _by_case, opt_in=True),
    "attacks": Benchmark("python -m bench.attacks DATA --images 3000 --out OUT", _attacks),
    "faults": Benchmark("python -m bench.faults DATA", _faults),
    "alarms": Benchmark("python -m bench.false_alarms DATA --studies 15", _false_alarms),
    "privacy": Benchmark("python -m bench.privacy DATA", _by_case),
    "private_script": Benchmark("python -m bench.private_script DATA", _mean_and_range),
    "private_images": Benchmark(
        "python -m bench.label_skew frozen-federated-private --seeds 0", _mean_and_range, opt_in=True
    ),
    "private_epoch": Benchmark("python -m bench.private_epoch --baseline 03327f4fa", _by_case_and_release, opt_in=True),
    "verification": Benchmark("python -m bench.verification_cost", _by_case),
    "analysis_history": Benchmark("python -m bench.analysis_history", _by_case),
    "private_tables": Benchmark("python -m bench.private_tables DATA --runs 1", dict, opt_in=True),
    "private_persons": Benchmark("python -m bench.private_persons --runs 2", dict, opt_in=True),
    "peers": Benchmark("python -m bench.peers DATA --rounds 5 --repeats 1 --out OUT", _peers, opt_in=True),
}
