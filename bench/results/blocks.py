"""Templates for the tables and lines with figures in the documents, by name: Markdown with ``{PART[FIGURE]}``."""

from collections.abc import Iterable, Mapping
from typing import get_args

from appliance.protocol.model_metadata import Encoding
from appliance.protocol.settings import StrategyName
from bench.peers import flower, flower_legacy, servers
from bench.public_tables import FLOWER_TABLES, FURTHER, MAIN, REGRESSIONS, TABLES
from bench.results.parts import SKEWED_ROUNDS
from bench.round_cost import SIZES_MB

ATTACKS = {
    "none": "none",
    "sign flipped, times 10": "sign flipping, scaled by 10",
    "scaled, times 100": "update scaled by 100",
    "random noise": "random noise",
    "labels flipped": "label flipping",
    "labels flipped, 10^12 samples": "label flipping, claiming 10^12 samples",
}
POPULATIONS = {"common": "800 rows, 15 % events", "rare": "10,000 rows, 1 % events", "few": "2,000 rows, 1 % events"}
IMAGE_SITES = {
    "federated": "uneven classes",
    "classes": "one class at each site",
    "pooled": "pooled, ordinary training",
}
COVERED_METRICS = ("auroc", "observed_expected", "sensitivity", "accuracy")
VALIDATED_TABLES = {"lung": "Cox", "rotterdam": "Cox", "gbsg": "Cox", "flchain": "logistic", "heart": "logistic"}
BEAR_ATTACKS = ("median", "trimmed-mean", "krum", "norm-clipping")
EXACTNESS = {
    "resnet": "pretrained ResNet-18",
    "batch-norm": "CNN with BatchNorm, raw pixels",
    "lora": "LoRA, learning rate 2e-5",
    "scikit-learn": "logistic regression",
}
FAULTS = {
    "none": "none",
    "scaled": "update scaled by 100",
    "evaluation": "false evaluation",
    "units": "wrong units",
    "garbage": "garbage under the mask",
    "labels": "swapped labels, claiming 100,000 rows",
    "labels-capped": "the same, with `most_samples`",
    "largest-none": "unequal sites: none",
    "largest-scaled": "unequal sites: the largest scales by 100",
}
JOINING = {
    "hospitals": "heart disease, four hospitals",
    "clinics": "breast cancer, three clinics",
    "clinics-weighted": "the same, class weights 1 and 5, 3 rounds",
    "banks": "fraud, five banks",
}
PRIVATE_TABLES = {name: f"`{name}`" for name in ("credit", "default", "bank", "adult", "motor")}
PRIVATE_TABLES |= {"five": "**mean of these**", "fraud": "`fraud`", "readmit": "`readmit`", "churn": "`churn`"}
PRIVATE_STUDIES = {
    "trees 1": "Trees, epsilon 1",
    "trees 3": "Trees, epsilon 3",
    "network 1": "Network, epsilon 1",
    "network 3": "Network, epsilon 3",
}
PEERS = {
    "ours-sum": "p2pfl-node, settings from `init`",
    "ours-sealed": 'p2pfl-node, `exchange = "sealed"`',
    "flower-legacy": flower_legacy.FlowerLegacy.title.replace("start_server", "`start_server`"),
    "flower": flower.Flower.title,
}
EXCHANGES = {
    "current": "p2pfl-node",
    "baseline": "p2pfl-node 0.6",
    "nvflare": f"NVFlare {servers.NVFLARE_VERSION}",
    "flower": f"Flower {flower.VERSION}, `start_server`",
}
LINKS = {
    ("base", "p2pfl-node"): "5 sites, 10 MB, 50 Mbit/s",
    ("base", "p2pfl-node-int8"): "the same with 8 bits",
    ("large", "p2pfl-node"): "5 sites, 40 MB, 100 Mbit/s",
    ("large", "p2pfl-node-int8"): "the same with 8 bits",
    ("ten", "p2pfl-node"): "10 sites, 10 MB, 20 Mbit/s",
    ("lossy", "p2pfl-node"): "as the first, with 3 % loss and 50 ms of delay",
    ("uneven", "p2pfl-node"): "5 sites, 2 MB, 50 Mbit/s, one of them at 1 Mbit/s",
    ("sealed", "p2pfl-node"): 'as the first, with `exchange = "sealed"`',
}
LINK_PEERS = {
    "p2pfl-node": "p2pfl-node, secure aggregation",
    "p2pfl-node-float16": "the same with 16 bits",
    "p2pfl-node-int8": "the same with 8 bits",
    "flower-fedavg": f"Flower {flower.VERSION}, SuperLink, FedAvg",
    "flower-secaggplus": f"Flower {flower.VERSION}, SuperLink, SecAgg+",
    "flower-start_server": f"Flower {flower.VERSION}, `start_server`, FedAvg",
    "flower-fast_server": "the same, with the server on its own link of 10 Gbit/s",
}
QUANTIZED = {"paper": "the paper's network", "resnet": "pretrained ResNet-18", "lora": "LoRA on a pretrained MiniLM"}
WIDTHS = ("float32", "int8")
COSTS = {"100": "100 MB, 5 nodes", "100-int8": "the same with 8 bits", "750": "750 MB, 3 nodes, `keep = 2`"}
VIRTUAL_ROUNDS = {"trees": "trees of depth 6, 30 columns, 5 sites", "20": "400 kB, 20 sites", "40": "400 kB, 40 sites"}
TREE_STUDIES = {
    "p2pfl-node": "p2pfl-node, secure aggregation",
    "flower": f"Flower {flower.VERSION}, XGBoost bagging",
    "flower-scaled": "the same with `scaled-lr`",
}


def _table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a Markdown table."""
    head = list(headings)
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


BLOCKS: Mapping[str, str] = {
    "headlines": """
| | p2pfl-node | Baseline |
|---|---|---|
| Loss of boosted trees above LightGBM on the pooled rows, mean of our nine development tables | \
**{trees[nine global]:.1f} %** | {trees[nine alone]:.1f} % if each site trains alone |
| Time to exchange a 10 MB model among five sites at 50 Mbit/s, measured with 0.5 | \
**{links[base p2pfl-node round_s]:.1f} s** with \
secure aggregation | {links[base flower-start_server round_s]:.1f} s without it in Flower, with the server at one site |
| Median time to elect a new leader after a crash, over loopback | **{failover[leader_s]:.2f} s** | \
20 s in [the paper](#paper-and-license) |
| Time from a leader's crash to the next model, in the small trial study of `init`, over loopback | \
**{trial_failover[current model_s]:.1f} s** | none in Flower until its server is restarted |
""",
    "trees": _table(
        ("Loss above pooled LightGBM, %", "Trees", "Network", "Alone", "Sites worse than alone", "Coverage, %"),
        (
            (
                "**these nine**" if name == "nine" else name,
                f"{{trees[{name} global]:.1f}}",
                f"{{network[{name} global]:.1f}}" if name in (*MAIN, "nine") else "",
                f"{{trees[{name} alone]:.1f}}",
                f"{{trees[{name} worse]:.0f}} of {{trees[{name} sites]:.0f}}",
                f"{{trees[{name} coverage]:.0f}}" if name in REGRESSIONS else "",
            )
            for name in dict.fromkeys((*MAIN, "nine", *TABLES))
        ),
    ),
    "network_further": _table(
        ("Loss above pooled LightGBM, %", "Network", "Alone"),
        (
            (
                "**median**" if name == "further" else name,
                f"{{network_further[{name} global]:.1f}}",
                f"{{network_further[{name} alone]:.1f}}",
            )
            for name in (*FURTHER, "further")
        ),
    ),
    "network_sites": """
| `churn` at 40 sites | Network | Alone |
|---|---|---|
| Loss above pooled LightGBM, % | {network_sites[churn global]:.1f} | {network_sites[churn alone]:.1f} |
| Rollbacks | {network_sites[churn rollbacks]:.0f} | |
""",
    "reading": _table(
        ("", "0.6", "0.5"),
        (
            (title, f"{{reading[current {key}]:{form}}}", f"{{reading[baseline {key}]:{form}}}")
            for title, key, form in (
                ("first load of a million rows, relative to PyArrow's read", "load", ".1f"),
                ("the same after a restart", "second_load", ".1f"),
                ("load of 100,000 rows in German notation, relative to plain CSV", "german", ".1f"),
                ("`data publish` of 100,000 rows, relative to PyArrow's read", "publish", ".1f"),
                ("`study new` on 100,000 rows, relative to PyArrow's read", "new", ".1f"),
                ("memory after loading a million rows, GB", "gb", ".2f"),
                ("its peak, GB", "peak_gb", ".2f"),
            )
        ),
    ),
    "large_site": _table(
        ("Rows at the large site", "1 million", "10 million"),
        (
            (title, f"{{large_site[small {key}]:{form}}}", f"{{large_site[large {key}]:{form}}}")
            for title, key, form in (
                ("from `study start` to round 3, s", "start_s", ".0f"),
                ("from its restart to round 5, s", "restart_s", ".0f"),
                ("peak memory of the largest process up to round 11, GB", "peak_gb", ".1f"),
            )
        ),
    ),
    "unedited": _table(
        ("Of 40 tables", "0.6", "0.5"),
        (
            (title, f"{{unedited[current {key}]:{form}}}", f"{{unedited[baseline {key}]:{form}}}")
            for title, key, form in (
                ("`data publish` at all sites", "publish", ".0f"),
                ("trees, drafted from one site's table", "trees", ".0f"),
                ("trees, drafted from the descriptions", "described trees", ".0f"),
                ("Table 1, drafted from one site's table", "table 1", ".0f"),
                ("Table 1, drafted from the descriptions", "described table 1", ".0f"),
                ("warnings of all five paths, mean for a table", "warnings", ".1f"),
                ("log loss of the trees minus pooled LightGBM's, median", "loss", ".3f"),
            )
        ),
    ),
    "monotone": _table(
        ("Model", "Log loss", "Rows that violate a constraint, %"),
        (
            (model, f"{{monotone[{model} log loss]:.4f}}", f"{{monotone[{model} violating rows]:.0f}}")
            for model in ("trees", "trees, constrained", "pooled LightGBM", "pooled LightGBM, constrained")
        ),
    ),
    "validation": _table(
        ("Table, model", "Rows", "Sites", "Apparent", "Each site left out", "Exact refits"),
        (
            (
                f"{name}, {model}",
                *(f"{{validation[{name} {key}]:,.0f}}" for key in ("rows", "sites")),
                *(f"{{validation[{name} {key}]:.4f}}" for key in ("apparent", "validated", "exact")),
            )
            for name, model in VALIDATED_TABLES.items()
        ),
    ),
    "validation_coverage": _table(
        ("Model, terms", "Samples with a figure", "Apparent", "Each site left out", "New rows", "Coverage, %"),
        (
            (
                name,
                f"{{validation[{name} samples]:.0f}}",
                *(f"{{validation[{name} {key}]:.3f}}" for key in ("apparent", "validated", "true")),
                f"{{validation[{name} coverage]:.1f}}",
            )
            for name in ("Cox, noise", "Cox, signal", "logistic, noise", "logistic, signal")
        ),
    ),
    "validation_time": (
        "For one figure, a site counts the pairs of 10,000 rows in {validation[seconds 10000]:.3f} s of CPU time, of "
        "100,000 in {validation[seconds 100000]:.2f} s, and of a million in {validation[seconds 1000000]:.1f} s."
    ),
    "intervals": _table(
        ("Table", "Rows", "Events", "AUROC", "95 % interval", "Largest difference from DeLong's"),
        (
            (
                case.replace(" rare", ", 1 % events"),
                f"{{intervals[{case} rows]:,.0f}}",
                f"{{intervals[{case} events]:,.0f}}",
                f"{{intervals[{case} auroc]:.3f}}",
                f"{{intervals[{case} lower]:.3f}} to {{intervals[{case} upper]:.3f}}",
                f"{{intervals[{case} difference]:.5f}}",
            )
            for case in ("credit", "credit rare", "lending", "lending rare", "adult", "adult rare")
        ),
    ),
    "coverage": _table(
        ("Samples", "AUROC, %", "Observed/expected, %", "Sensitivity, %", "Accuracy, %"),
        (
            (label, *(f"{{intervals[{case} {metric}]:.1f}}" for metric in COVERED_METRICS))
            for case, label in POPULATIONS.items()
        ),
    ),
    "data_check": _table(
        ("Dataset", "Samples", "One check, s", "Checks in a round", "Round, s", "Share of the round, %"),
        (
            (
                source,
                f"{{data_check[{source} samples]:,.0f}}",
                f"{{data_check[{source} check_s]:.5f}}",
                f"{{data_check[{source} checks]:.0f}}",
                f"{{data_check[{source} round_s]:.0f}}",
                f"{{data_check[{source} percent]:.2g}}",
            )
            for source in ("table", "images")
        ),
    ),
    "tree_cost": _table(
        ("Rows", "Rounds", "Seconds", "CPU seconds", "CPU time relative to LightGBM", "Largest process, MB"),
        (
            (
                f"{rows:,}",
                *(f"{{tree_cost[{rows} {key}]:,.0f}}" for key in ("rounds", "seconds", "cpu_s")),
                f"{{tree_cost[{rows} ratio]:.1f}}",
                f"{{tree_cost[{rows} mb]:,.0f}}",
            )
            for rows in (5000, 250_000, 1_000_000)
        ),
    ),
    "tree_sums": _table(
        ("Rows", "CPU seconds", "LightGBM's", "Ratio", "Ratio of 0.5"),
        (
            (
                f"{rows:,}",
                *(f"{{tree_sums[{rows} current {key}]:.3f}}" for key in ("sums_s", "lightgbm_s")),
                *(f"{{tree_sums[{rows} {release} ratio]:.1f}}" for release in ("current", "baseline")),
            )
            for rows in (5000, 100_000, 1_000_000)
        ),
    ),
    "tree_round": """
| Seconds per round | MB sent by the busiest site |
|---|---|
| {tree_round[current round_s]:.2f} | {tree_round[current busiest_mb]:.1f} |
""",
    "tree_study": _table(
        (
            "Table",
            "Method",
            "Rounds",
            "Seconds",
            "Seconds to the best model",
            "MB sent by all sites",
            "By the busiest",
            "Validation loss",
            "Test loss",
        ),
        (
            (
                f"`{table}`",
                label,
                *(f"{{tree_study[{table} {run} {key}]:.0f}}" for key in ("rounds", "seconds")),
                *(f"{{tree_study[{table} {run} {key}]:.1f}}" for key in ("best_s", "total_mb", "busiest_mb")),
                *(f"{{tree_study[{table} {run} {key}]:.4f}}" for key in ("validation_loss", "test_loss")),
            )
            for table in FLOWER_TABLES
            for run, label in TREE_STUDIES.items()
        ),
    ),
    "fraud": """
| Training | F1 |
|---|---|
| local-only, mean of the five banks | {fraud[alone]:.3f} |
| **federated** | **{fraud[together]:.3f}** |
| centralized (all payments pooled) | {fraud[pooled]:.3f} |
""",
    "joining": _table(
        ("Log loss (lower is better)", "Local-only", "Global model", "Default prediction", "Worse than global"),
        (
            *(
                (
                    label,
                    *(f"{{joining[{table} {way}]:.3f}}" for way in ("alone", "together", "own")),
                    f"{{joining[{table} losses]:.0f}} of {{joining[{table} tests]:.0f}}",
                )
                for table, label in JOINING.items()
            ),
            (
                "**sites worse than local-only**",
                "",
                "{joining[worse together]:.0f} of {joining[sites]:.0f}",
                "**{joining[worse own]:.0f} of {joining[sites]:.0f}**",
                "",
            ),
        ),
    ),
    "table1": """
| Accuracy, % | p2pfl-node | Paper |
|---|---|---|
| initial model | {table1[start]:.2f} | 91.03 |
| participants, mean | {table1[participants]:.2f} | 94.57 |
| **aggregated model** | **{table1[aggregated]:.2f}** | **96.04** |
""",
    "failover": """
| Seconds after the kill | Median | Worst | Paper |
|---|---|---|---|
| new leader elected | **{failover[leader_s]:.2f}** | {failover[worst leader_s]:.2f} | 20 |
| next model committed | {failover[model_s]:.2f} | {failover[worst model_s]:.2f} | |
""",
    "trial_failover": """
| Seconds to the next leader | Seconds to the next model |
|---|---|
| {trial_failover[current leader_s]:.2f} | {trial_failover[current model_s]:.1f} |
""",
    "history": _table(
        ("Finished studies", "CPU ms per second", "Ratio to one study"),
        (
            (f"{studies:,}", *(f"{{history[{studies} current {key}]:.1f}}" for key in ("cpu_ms", "ratio")))
            for studies in (1, 300, 1000)
        ),
    ),
    "virtual_rounds": _table(
        ("", "Seconds per round", "Round trips", "MB sent by the busiest site"),
        (
            (
                label,
                *(f"{{virtual_rounds[{case} current {key}]:.1f}}" for key in ("round_s", "round_trips", "busiest_mb")),
            )
            for case, label in VIRTUAL_ROUNDS.items()
        ),
    ),
    "rounds": """
| Five sites with 12,000 images each | Seconds |
|---|---|
| training only, plain PyTorch | {rounds[plain_s]:.2f} |
| training only, p2pfl-node's loop | {rounds[product_s]:.2f} |
| **full round: evaluate, train, mask, send, aggregate, commit** | **{rounds[round_s]:.2f}** |
| ratio of a full round to plain PyTorch | {rounds[to_plain]:.2f} |
""",
    "scaling": _table(
        ("Nodes", "Seconds per round", "CPU seconds per node and round", "MB per node and round"),
        (
            (
                f"{nodes}",
                f"{{scaling[{nodes} round_s]:.1f}}",
                f"{{scaling[{nodes} cpu_s]:.2f}}",
                f"{{scaling[{nodes} mb]:.1f}}",
            )
            for nodes in (5, 10, 20)
        ),
    ),
    "large": _table(
        ("Parameters", "Seconds per round", "Peak node memory, GB", "Peak trainer memory, GB"),
        (
            (
                f"{millions} million ({4 * millions} MB)",
                f"{{large[{millions} round_s]:.1f}}",
                f"{{large[{millions} node_gb]:.2f}}",
                f"{{large[{millions} trainer_gb]:.2f}}",
            )
            for millions in (10, 100)
        ),
    ),
    "links": _table(
        (
            "",
            "Seconds per round",
            "Bound, one aggregator",
            "Bound, all-reduce",
            "Fewest sites in a round",
            "Elections",
            "TCP, Mbit/s",
        ),
        (
            (
                label,
                f"{{links[{case} {run} round_s]:.1f}}",
                f"{{links[{case} aggregator_bound_s]:.1f}}",
                f"{{links[{case} all_reduce_bound_s]:.1f}}",
                f"{{links[{case} {run} sites]:.0f}}",
                f"{{links[{case} {run} elections]:.0f}}",
                f"{{links[{case} tcp_mbit]:.1f}}",
            )
            for (case, run), label in LINKS.items()
        ),
    ),
    "plain_tcp": _table(
        ("Congestion control", "Seconds per round, plain TCP", "p2pfl-node", "Ratio"),
        (
            (control.upper(), *(f"{{plain_tcp[{control} {key}]:.2f}}" for key in ("tcp_round_s", "round_s", "to_tcp")))
            for control in ("bbr", "cubic")
        ),
    ),
    "link_peers": _table(
        (LINKS["base", "p2pfl-node"], "Seconds per round", "Models sent per round by the busiest site"),
        (
            (label, f"{{links[base {key} round_s]:.1f}}", f"{{links[base {key} models_sent]:.1f}}")
            for key, label in LINK_PEERS.items()
        ),
    ),
    "small": """
| Five sites, 100 kB | Seconds per round |
|---|---|
| loopback | {cost[0.1 round_s]:.2f} |
| round-trip time of 100 ms | {links[small p2pfl-node round_s]:.2f} |
""",
    "cost": _table(
        (
            "",
            "Seconds per round",
            "CPU seconds",
            "Peak memory, MB",
            "Models sent",
            "Models written",
        ),
        (
            (
                label,
                f"{{cost[{case} round_s]:.1f}}",
                f"{{cost[{case} cpu_s]:.2f}}",
                f"{{cost[{case} peak_mb]:,.0f}}",
                f"{{cost[{case} models_sent]:.1f}}",
                f"{{cost[{case} models_written]:.1f}}",
            )
            for case, label in COSTS.items()
        ),
    ),
    "sizes": _table(
        (
            "Model, MB",
            "Seconds per round",
            "CPU seconds of a node",
            "Disk of a node, MB",
            "Of a site's program",
            "Memory of a node, MB",
            "Elections",
            "Fewest sites in a round",
        ),
        (
            (
                f"{mb:,}",
                f"{{sizes[{mb} round_s]:.1f}}",
                f"{{sizes[{mb} cpu_s]:.1f}}",
                *(
                    f"{{sizes[{mb} {key}]:,.0f}}"
                    for key in ("node_disk_mb", "site_disk_mb", "peak_mb", "elections", "sites")
                ),
            )
            for mb in SIZES_MB
        ),
    ),
    "exchange": _table(
        (
            "",
            "CPU seconds per round, all processes",
            "Busiest machine",
            "Node or server",
            "Its peak memory, MB",
            "Seconds per round",
        ),
        (
            (
                label,
                *(f"{{exchange[{key} {part}_cpu_s]:.1f}}" for part in ("all", "busiest", "aggregator")),
                f"{{exchange[{key} peak_mb]:,.0f}}",
                f"{{exchange[{key} round_s]:.1f}}",
            )
            for key, label in EXCHANGES.items()
        ),
    )
    + """

| Ratio of CPU time | p2pfl-node | 0.6 |
|---|---|---|
| all processes, to NVFlare's | {exchange[current all_to_nvflare]:.2f} | {exchange[baseline all_to_nvflare]:.2f} |
| a node, to 0.6's | {exchange[current node_to_baseline]:.2f} | {exchange[baseline node_to_baseline]:.2f} |
| the busiest machine, to NVFlare's server | {exchange[current busiest_to_nvflare_server]:.2f} \
| {exchange[baseline busiest_to_nvflare_server]:.2f} |

The processor has SHA extensions: {exchange[processor sha_extensions].yes_or_no}.
""",
    "attacks": _table(
        ("Attack", "`mean`", *(f"`{strategy}`" for strategy in BEAR_ATTACKS)),
        (
            (label, *(f"{{attacks[{attack} {strategy}]:.1f}}" for strategy in ("mean", *BEAR_ATTACKS)))
            for attack, label in ATTACKS.items()
        ),
    ),
    "exactness": _table(
        ("Model", "Accuracy, `sum`", "`sealed`", "Loss, `sum`", "`sealed`", "Difference after round 1", "Round 4"),
        (
            (
                label,
                *(f"{{exactness[{case} {exchange} accuracy]:.4f}}" for exchange in ("sum", "sealed")),
                *(f"{{exactness[{case} {exchange} loss]:.4f}}" for exchange in ("sum", "sealed")),
                *(f"{{exactness[{case} {round_}]:.0e}}" for round_ in ("first", "last")),
            )
            for case, label in EXACTNESS.items()
        ),
    ),
    "faults": _table(
        ("Fault", "MNIST accuracy", "With site metrics", "Fraud F1", "With site metrics", "Reported"),
        (
            (
                label,
                *(
                    f"{{faults[{fault} {dataset} {metrics}]:.2f}}"
                    for dataset in ("mnist", "table")
                    for metrics in ("hidden", "shared")
                ),
                f"{{faults[{fault} reported]:.0f}} of {{faults[{fault} runs]:.0f}}",
            )
            for fault, label in FAULTS.items()
        ),
    ),
    "image_memory": _table(
        ("Images at a site", "Peak memory of the trainer, MB"),
        ((f"{count:,}", f"{{image_memory[{count} peak_mb]:,.0f}}") for count in (400, 4000)),
    ),
    **{
        name: _table(
            (heading, "Test accuracy, %, mean of three runs", "Range"),
            (
                (
                    IMAGE_SITES[sites],
                    f"{{{name}[{layers}-{sites} mean]:.1f}}",
                    f"{{{name}[{layers}-{sites} min]:.1f}} to {{{name}[{layers}-{sites} max]:.1f}}",
                )
                for sites in IMAGE_SITES
                if layers == "frozen" or sites != "classes"
            ),
        )
        for name, layers, heading in (
            ("label_skew", "frozen", "Steel, with `--freeze`"),
            ("label_skew_cifar", "frozen", "CIFAR-10, with `--freeze`"),
            ("label_skew_tuned", "tuned", "Steel, fine-tuned for ten rounds in all"),
        )
    },
    "alarms": """
| In {alarms[studies]:.0f} honest studies | Count |
|---|---|
| rollbacks | {alarms[rollbacks]:.0f} |
| updates scaled down | {alarms[limited]:.0f} of {alarms[updates]:,.0f} |
| sites whose metrics stand apart | {alarms[outliers]:.0f} of {alarms[sites]:.0f} |
| sites warned of their labels | {alarms[label_warnings]:.0f} |
| sites warned of a column | {alarms[column_warnings]:.0f} |
""",
    "strategies": _table(
        ("Strategy", *(f"Round {round_}" for round_ in SKEWED_ROUNDS)),
        (
            (f"`{strategy}`", *(f"{{strategies[{strategy} {round_}]:.1f}}" for round_ in SKEWED_ROUNDS))
            for strategy in get_args(StrategyName)
        ),
    ),
    "quantization": _table(
        ("Test accuracy, %", "5 sites, exact", "`int8`", "20 sites, exact", "`int8`"),
        (
            (label, *(f"{{quantization[{model} {sites} {width}]:.1f}}" for sites in (5, 20) for width in WIDTHS))
            for model, label in QUANTIZED.items()
        ),
    ),
    "compression": _table(
        ("`delivery.compression`", "MB per update", "Accuracy, %"),
        (
            (f"`{encoding}`", f"{{compression[{encoding} mb]:.2f}}", f"{{compression[{encoding} accuracy]:.1f}}")
            for encoding in get_args(Encoding)
        ),
    ),
    "privacy": _table(
        ("`epsilon`", "MNIST accuracy, %"),
        ((epsilon, f"{{privacy[{epsilon} accuracy]:.1f}}") for epsilon in ("none", "8", "3", "1")),
    ),
    "private_tables": _table(
        ("Table, training rows", "Pooled; alone", *PRIVATE_STUDIES.values()),
        (
            (
                f"{label}, {{private_tables[{name} rows]:,.0f}}",
                f"{{private_tables[{name} pooled]:.3f}}; {{private_tables[{name} alone]:.3f}}",
                *(f"{{private_tables[{name} {case}].mean:.3f}}" for case in PRIVATE_STUDIES),
            )
            for name, label in PRIVATE_TABLES.items()
        ),
    ),
    "private_sites": _table(
        ("Sites that gain, of 25", "Global model", "Averaged with the site's own"),
        (
            (
                label,
                f"{{private_tables[five {case} sites].mean:.0f}}",
                f"{{private_tables[five {case} averaged sites].mean:.0f}}",
            )
            for case, label in PRIVATE_STUDIES.items()
        ),
    ),
    "peers": _table(
        ("", "Seconds per round", "Total memory, MB", "MB per round", "Seconds to the next model after a kill"),
        (
            (
                label,
                f"{{peers[{key} round_s]:.2f}}",
                f"{{peers[{key} pss_mb]:,.0f}}",
                f"{{peers[{key} mb_a_round]:.1f}}",
                f"{{peers[{key} next_model_s]:.1f}}",
            )
            for key, label in PEERS.items()
        ),
    ),
}
