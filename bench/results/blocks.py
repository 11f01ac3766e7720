"""Templates for the tables and lines with figures in the documents, by name: Markdown with ``{PART[FIGURE]}``."""

from collections.abc import Iterable, Mapping

from appliance.demo.experiment.learning_rate import LEARNING_RATES
from bench.peers import flower, flower_legacy, servers
from bench.public_tables import FURTHER, MAIN
from bench.round_cost import SIZES_MB

ATTACKS = {
    "none": "none",
    "sign flipped, times 10": "sign flipping, scaled by 10",
    "scaled, times 100": "update scaled by 100",
    "random noise": "random noise",
    "labels flipped": "label flipping",
    "labels flipped, 10^12 samples": "label flipping, claiming 10^12 samples",
}
IMAGE_SITES = {
    "federated": "uneven classes",
    "federated-lda": "uneven classes, `--compute-last-layer`",
    "classes-lda": "one class at each site, `--compute-last-layer`",
    "pooled": "pooled",
}
VALIDATED_TABLES = {"lung": "Cox", "rotterdam": "Cox", "gbsg": "Cox", "flchain": "logistic", "heart": "logistic"}
SECOND_STUDIES = {
    "count": "a count at the first study's sites, the slow one included",
    "other-sites": "ten short rounds, without a common site",
    "fast-sites": "ten short rounds at the first study's fast sites",
}
FEATURES = {
    "--help": ("`--help`", "`--version`", 2),
    "study show first": ("`study show`", "the API's JSON", 2),
    "study compare first second": ("`study compare`", "the API's JSON", 2),
    "Node.weights": ("`Node.weights`", "safetensors", 3),
    "Node.predict, one row": ("a further `Node.predict`, one row", "LightGBM", 3),
    "model predict": ("`model predict`", "LightGBM", 1),
    "study, trees": ("a study of trees", "LightGBM", 1),
    "study, Cox": ("a Cox regression", "lifelines", 1),
    "study, script": ("a script's study", "PyTorch", 1),
    "study start, to the first step": ("`study start`, until the first step", "the script's start", 1),
    "study amend, to the first step": ("`study amend`, until the first step", "the script's start", 1),
}
ROBUST_STRATEGIES = ("median", "trimmed-mean", "krum", "norm-clipping")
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
PERSON_TABLES = {
    "periods": "years until death",
    "small": "years until death, at small sites",
    "repeated": "repeated measures",
    "constant": "one label for each person",
    "single": "one row for each person",
}
PERSON_STUDIES = {
    "trees person": "Trees by person",
    "trees row": "Trees by row",
    "network person": "Network by person",
    "network row": "Network by row",
}
PEERS = {
    "ours-sum": "p2pfl-node, secure aggregation",
    "ours-sealed": 'p2pfl-node, `exchange = "sealed"`',
    "flower-legacy": flower_legacy.FlowerLegacy.title.replace("start_server", "`start_server`"),
    "flower": flower.Flower.title,
    "floor": "plain PyTorch, training only",
}
EXCHANGES = {
    "current": "p2pfl-node",
    "baseline": "p2pfl-node, baseline",
    "nvflare": f"NVFlare {servers.NVFLARE_VERSION}",
    "flower": f"Flower {flower.VERSION}, `start_server`",
}
LINKS = {
    ("base", "p2pfl-node"): "5 sites, 10 MB, 50 Mbit/s",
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
TREE_STUDIES = {
    "p2pfl-node": "p2pfl-node, secure aggregation",
    "flower": f"Flower {flower.VERSION}, XGBoost bagging",
    "flower-scaled": "the same with `scaled-lr`",
}
SCRIPTS = {"labels": "CNN, label skew", "features": "CNN, feature shift", "text": "Language model"}
SCRIPT_RUNS = {
    "pooled": "pooled",
    "short alone": "each site alone",
    "short global": "global model",
    "short personalized": "personalized",
}
UNTIMED = (
    "table1",
    "learning_rate",
    "network_further",
    "network_sites",
    "label_skew",
    "label_skew_tuned",
    "scripts",
    "flamby",
    "private_script",
    "private_images",
)
"""Blocks of model quality, which does not depend on the machine's speed. The page does not name their machine."""


def _table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a Markdown table."""
    head = list(headings)
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def _loss_table(columns: Mapping[str, tuple[str, str]], tables: Iterable[str], summary: Mapping[str, str]) -> str:
    """Return the losses of ``bench.tabular``. A column has a benchmark and a figure; ``summary`` is the last row."""
    labels = {name: f"`{name}`" for name in tables}
    labels.update(summary)

    rows = []
    for key, label in labels.items():
        losses = [f"{{{benchmark}[{key} {figure}]:.1f}}" for benchmark, figure in columns.values()]
        rows.append((label, *losses))
    return _table(("Loss above pooled LightGBM, %", *columns), rows)


BLOCKS: Mapping[str, str] = {
    "headlines": """
| | p2pfl-node | Baseline |
|---|---|---|
| Accuracy on MNIST after aggregating five sites | **{table1[aggregated].median:.2f} %** | \
96.04 % in [the paper](#paper-and-license) |
| Median time to elect a new leader after a crash, over loopback | **{failover[leader_s]:.2f} s** | 20 s in the paper |
| Time from a leader's crash to the next model, with a small model, over loopback | \
**{trial_failover[current model_s]:.1f} s** | Flower stops until its server is restarted |
| Round of a small PyTorch network, with five sites on one machine | \
**{peers[ours-sum round_s]:.1f} s** with secure aggregation | \
{peers[flower-legacy round_s]:.1f} s without it in Flower's `start_server` |
| Peak memory to aggregate a 100 MB model | **{exchange[current peak_mb]:,.0f} MB** at each node | \
{exchange[nvflare peak_mb]:,.0f} MB at NVFlare's server, with its defaults |
| Time to exchange a 10 MB model among five sites at 50 Mbit/s | \
**{links[base p2pfl-node round_s]:.1f} s** with secure aggregation | \
{links[base flower-start_server round_s]:.1f} s without it in Flower with the server at one site, or \
{links[base flower-fast_server round_s]:.1f} s with the server on its own fast link |
""",
    "trees": _loss_table(
        {"Trees": ("trees", "global"), "Network": ("network", "global"), "Local-only": ("trees", "alone")},
        MAIN,
        {"nine": "**mean**"},
    ),
    "network_further": _loss_table(
        {"Network": ("network_further", "global"), "Local-only": ("network_further", "alone")},
        FURTHER,
        {"further": "**median**"},
    ),
    "network_sites": (
        "With `churn` divided among 40 sites, the network's loss is {network_sites[churn global]:.1f} % above pooled "
        "LightGBM's, and that of local-only training {network_sites[churn alone]:.0f} %."
    ),
    "large_site": (
        "The largest process peaks at {large_site[small peak_gb]:.1f} GB with 100,000 rows, and at "
        "{large_site[large peak_gb]:.1f} GB with a million."
    ),
    "monotone": (
        "With constraints on four columns of `credit`, the trees' log loss is "
        "{monotone[trees, constrained log loss]:.3f}, against {monotone[trees log loss]:.3f} without them."
    ),
    "validation": _table(
        ("Table, model", "Sites", "Approximation", "Exact refits"),
        (
            (
                f"`{name}`, {model}",
                f"{{validation[{name} sites]:.0f}}",
                *(f"{{validation[{name} {key}]:.4f}}" for key in ("validated", "exact")),
            )
            for name, model in VALIDATED_TABLES.items()
        ),
    ),
    "intervals": (
        "On `credit` with {intervals[credit rare events]:.0f} events, the AUROC and its interval differ from DeLong's "
        "on the pooled predictions by at most {intervals[credit rare difference]:.5f}. In simulated samples, the 95 % "
        "interval contains the true AUROC in {intervals[rare auroc]:.1f} % of the cases with about 100 events, but in "
        "only {intervals[few auroc]:.1f} % with about 20."
    ),
    "features": _table(
        ("Feature", "Instead", "Baseline, s", "Now, s", "Ratio", "Ratio on the large input"),
        (
            (
                label,
                alternative,
                *(f"{{features[{run} small {case} s]:.{digits}f}}" for run in ("baseline", "current")),
                *(f"{{features[current {size} {case} ratio]:.1f}}" for size in ("small", "large")),
            )
            for case, (label, alternative, digits) in FEATURES.items()
        ),
    ),
    "simulate": _table(
        ("CPU time", "Plain library, s", "`simulate`, s", "Ratio", "Ratio at the baseline commit"),
        (
            (
                label,
                *(f"{{simulate[{workload} {run} cpu_s].median:.1f}}" for run in ("plain", "current")),
                *(f"{{simulate[{workload} {run} cpu_s ratio]:.1f}}" for run in ("current", "baseline")),
            )
            for workload, label in (("script", "a script, beside PyTorch"), ("trees", "trees, beside LightGBM"))
        ),
    ),
    "tree_study": _table(
        ("`credit`", "Seconds", "MB sent by all sites", "Test log loss"),
        (
            (
                label,
                *(f"{{tree_study[credit {run} {key}]:.0f}}" for key in ("seconds", "total_mb")),
                f"{{tree_study[credit {run} test_loss]:.3f}}",
            )
            for run, label in TREE_STUDIES.items()
        ),
    ),
    "scripts": _table(
        ("Validation loss, median of three seeds", *SCRIPTS.values()),
        (
            *(
                (label, *(f"{{scripts[{workload} {run}].median:.3f}}" for workload in SCRIPTS))
                for run, label in SCRIPT_RUNS.items()
            ),
            ("global model, three times the epochs", "", "", "{scripts[text long-global global].median:.3f}"),
            ("personalized, three times the epochs", "", "", "{scripts[text long personalized].median:.3f}"),
            ("global model with GroupNorm", "", "{scripts[features group-norm global].median:.3f}", ""),
            ("global model with local BatchNorm", "", "{scripts[features local-norm global].median:.3f}", ""),
            ("global model with `fedavgm`", "", "", "{scripts[text fedavgm global].median:.3f}"),
        ),
    ),
    "script_goals": """
| | Measured | Goal |
|---|---|---|
| loss above pooled: label skew, personalized | {scripts[labels short personalized gap]:.3f} | 0.03 |
| loss above pooled: feature shift, personalized | {scripts[features short personalized gap]:.3f} | 0.03 |
| loss above pooled: language model, global, three times the epochs | \
{scripts[text long-global global gap]:.3f} | 0.08 |
| sites worse than alone, in each workload: global model | {scripts[labels short global worse]:.0f}, \
{scripts[features short global worse]:.0f} and {scripts[text short global worse]:.0f} of 5 | |
| the same: personalized | {scripts[labels short personalized worse]:.0f}, \
{scripts[features short personalized worse]:.0f} and {scripts[text short personalized worse]:.0f} of 5 | 0 |
| the same: language model, personalized, three times the epochs | \
{scripts[text long personalized worse]:.0f} of 5 | 0 |
""",
    # FLamby's figures are from flamby/results/results_benchmark_fed_heart_disease in its repository, at edacf54d.
    "flamby": """
| Test accuracy, mean of five seeds (standard deviation) | p2pfl-node | FLamby |
|---|---|---|
| FedAvg | {flamby[mean mean]:.3f} ({flamby[mean sd]:.3f}) | 0.685 (0.028) |
| FedYogi | {flamby[fedyogi mean]:.3f} ({flamby[fedyogi sd]:.3f}) | 0.731 (0.013) |
| pooled | | 0.735 (0.003) |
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
| | Our accuracy, % | Paper's | Our median loss | Paper's |
|---|---|---|---|---|
| initial model | {table1[start]:.2f} | 91.03 | {table1[start loss].median:.3f} | 2.4663 |
| participants, mean | {table1[participants]:.2f} | 94.57 | {table1[participants loss].median:.3f} | |
| **aggregated model** | **{table1[aggregated]:.2f}** | **96.04** | {table1[aggregated loss].median:.3f} | 0.72 |
""",
    "learning_rate": _table(
        ("Learning rate", "Loss", "Accuracy, %"),
        (
            (
                f"{rate:.5f}".rstrip("0"),
                f"{{learning_rate[{rate:g} loss]:.3f}}",
                f"{{learning_rate[{rate:g} accuracy]:.1f}}",
            )
            for rate in LEARNING_RATES
        ),
    ),
    "failover": """
| Seconds after the kill | Median | Worst | Paper |
|---|---|---|---|
| new leader elected | **{failover[leader_s]:.2f}** | {failover[worst leader_s]:.2f} | 20 |
| next model committed | {failover[model_s]:.2f} | {failover[worst model_s]:.2f} | |
""",
    "trial_failover": (
        "In the trial study, with a small model, the next model follows {trial_failover[current model_s]:.1f} s after "
        "the kill."
    ),
    "virtual_studies": _table(
        ("A second study", "Seconds alone", "Beside the first"),
        (
            (
                label,
                f"{{virtual_studies[{case} current alone_s]:.0f}}",
                f"{{virtual_studies[{case} current beside_s]:.0f}}",
            )
            for case, label in SECOND_STUDIES.items()
        ),
    ),
    "virtual_scripts": (
        "Two studies of 30 short rounds at the same sites, which need 3 s to change studies, take "
        "{virtual_studies[scripts current ratio]:.2f} times as long together as one after the other."
    ),
    "side_by_side": (
        "On three real nodes, a count takes {side_by_side[count alone_s]:.1f} s alone, and "
        "{side_by_side[count beside_s]:.1f} s during a script's epoch. Two `federate` scripts with 40 rounds of 0.5 s "
        "take {side_by_side[scripts ratio]:.2f} times as long together as one after the other."
    ),
    "history": (
        "With 1,000 finished studies, an idle leader needs {history[1000 current ratio]:.1f} times the CPU time that "
        "it needs with one, also on virtual time."
    ),
    "virtual_rounds": (
        "A round of a 400 kB model then takes {virtual_rounds[20 current round_s]:.1f} s with 20 sites, and "
        "{virtual_rounds[40 current round_s]:.1f} s with 40. It needs about "
        "{virtual_rounds[40 current round_trips]:.0f} sequential round trips, so latency matters for small models."
    ),
    "sealed_memory": (
        'With `exchange = "sealed"`, memory grows with the model: a node peaks at '
        "{sealed_memory[current peak_mb]:,.0f} MB for a model of 400 MB."
    ),
    "optimizer_memory": (
        "With `fedadam` and a model of 100 MB, a node peaks at {optimizer_memory[current peak_mb]:,.0f} MB, and a "
        "round takes {optimizer_memory[current round_s]:.1f} s. The baseline needs "
        "{optimizer_memory[baseline peak_mb]:,.0f} MB and {optimizer_memory[baseline round_s]:.1f} s."
    ),
    "optimizer_size": (
        "With `fedadam` and a model of 1 GB, which is 3 GB with the optimizer's state, a node peaks at "
        "{optimizer_size[1000 peak_mb]:,.0f} MB, and a round takes {optimizer_size[1000 round_s]:.0f} s."
    ),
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
    "links": _table(
        (
            "",
            "Seconds per round",
            "Estimate, one aggregator",
            "Estimate, all-reduce",
            "Fewest sites in a round",
            "Elections",
        ),
        (
            (
                label,
                f"{{links[{case} {run} round_s]:.1f}}",
                f"{{links[{case} aggregator_bound_s]:.1f}}",
                f"{{links[{case} all_reduce_bound_s]:.1f}}",
                f"{{links[{case} {run} sites]:.0f}}",
                f"{{links[{case} {run} elections]:.0f}}",
            )
            for (case, run), label in LINKS.items()
        ),
    ),
    "link_peers": _table(
        (LINKS["base", "p2pfl-node"], "Seconds per round", "Models sent per round by the busiest site"),
        (
            (label, f"{{links[base {key} round_s]:.1f}}", f"{{links[base {key} models_sent]:.1f}}")
            for key, label in LINK_PEERS.items()
        ),
    ),
    "long_link": _table(
        ("3 sites, 100 MB, 300 Mbit/s, round trip of 100 ms, BBR", "Seconds per round"),
        (
            *(
                (LINK_PEERS[key], f"{{long_link[long {key} round_s]:.1f}}")
                for key in ("p2pfl-node", "flower-start_server", "flower-fast_server")
            ),
            ("an all-reduce on plain TCP, without computation", "{long_link[long tcp_round_s]:.1f}"),
        ),
    ),
    "sizes": _table(
        (
            "Model, MB",
            "Seconds per round",
            "Node CPU, s",
            "Node disk, MB",
            "Program disk, MB",
            "Node memory, MB",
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
            "Ratio to NVFlare",
            "CPU seconds, busiest machine",
            "Peak memory of a node or the server, MB",
            "Seconds per round",
        ),
        (
            (
                label,
                f"{{exchange[{key} all_cpu_s]:.1f}}",
                f"{{exchange[{key} all_to_nvflare]:.2f}}",
                f"{{exchange[{key} busiest_cpu_s]:.1f}}",
                f"{{exchange[{key} peak_mb]:,.0f}}",
                f"{{exchange[{key} round_s]:.1f}}",
            )
            for key, label in EXCHANGES.items()
        ),
    ),
    "attacks": _table(
        ("Attack", "`mean`", *(f"`{strategy}`" for strategy in ROBUST_STRATEGIES)),
        (
            (label, *(f"{{attacks[{attack} {strategy}]:.1f}}" for strategy in ("mean", *ROBUST_STRATEGIES)))
            for attack, label in ATTACKS.items()
        ),
    ),
    "faults": _table(
        (
            "Fault",
            "MNIST accuracy",
            "With site metrics",
            "And a limit",
            "Fraud F1",
            "With site metrics",
            "And a limit",
            "Reported",
        ),
        (
            (
                label,
                *(
                    f"{{faults[{fault} {dataset} {defence}].mean:.2f}}"
                    for dataset in ("mnist", "table")
                    for defence in ("hidden", "shared", "limited")
                ),
                f"{{faults[{fault} reported]:.0f}} of {{faults[{fault} runs]:.0f}}",
            )
            for fault, label in FAULTS.items()
        ),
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
                if layers == "frozen" or sites in ("federated-lda", "pooled")
            ),
        )
        for name, layers, heading in (
            ("label_skew", "frozen", "Steel, with `--freeze`"),
            ("label_skew_tuned", "tuned", "Steel, fine-tuned for ten rounds in all"),
        )
    },
    "alarms": (
        "In {alarms[studies]:.0f} studies with only honest sites, there were {alarms[rollbacks]:.0f} rollbacks. Of "
        "{alarms[sites]:.0f} sites, {alarms[large]:.0f} were reported for a large update, {alarms[outliers]:.0f} for "
        "their metrics, {alarms[label_warnings]:.0f} for their labels and {alarms[column_warnings]:.0f} for a column."
    ),
    "privacy": _table(
        ("`epsilon`", "MNIST accuracy, %"),
        ((epsilon, f"{{privacy[{epsilon} accuracy]:.1f}}") for epsilon in ("none", "8", "3", "1")),
    ),
    "private_script": _table(
        ("MNIST, epsilon 3", "Test accuracy, %, mean of three runs", "Range"),
        (
            (
                case,
                f"{{private_script[{case} mean]:.1f}}",
                f"{{private_script[{case} min]:.1f}} to {{private_script[{case} max]:.1f}}",
            )
            for case in ("task", "script")
        ),
    ),
    "private_epoch": _table(
        ("A private step", "Opacus, hooks, ms", "Opacus, ghost, ms", "Ours, ms", "Ratio to the faster", "Before"),
        (
            (
                f"{title}, batch of {batch_size}",
                f"{{private_epoch[{model} {batch_size} hooks ms]:.0f}}",
                f"{{private_epoch[{model} {batch_size} ghost ms]:.0f}}",
                f"{{private_epoch[{model} {batch_size} current ms]:.0f}}",
                f"{{private_epoch[{model} {batch_size} current ratio]:.2f}}",
                f"{{private_epoch[{model} {batch_size} baseline ratio]:.2f}}",
            )
            for model, title in (("mlp", "MLP"), ("cnn", "CNN with dropout"), ("lora", "LoRA"))
            for batch_size in (64, 256)
        ),
    ),
    "verification": (
        "[The checks of `federate`](training-programs.md#verified-facts) add {verification[resnet18 percent]:.1f} % "
        "to the CPU time of a round of ResNet-18 on 1,024 images of 32 by 32 pixels."
    ),
    "analysis_history": (
        "For a summary, curves and a Cox model of ten million rows, [the comparison with earlier analyses]"
        "(analyses.md#differences-from-earlier-studies) multiplies a site's CPU time by "
        "{analysis_history[10000000 id ratio]:.2f} with an `id`, and by {analysis_history[10000000 plain ratio]:.2f} "
        "without. Its record has {analysis_history[10000000 id kB]:.0f} and {analysis_history[10000000 plain kB]:.0f} "
        "kB, and with 10,000 rows, {analysis_history[10000 id kB]:.0f} and {analysis_history[10000 plain kB]:.0f} kB."
    ),
    "private_images": (
        "With `--epsilon 8`, [the study of steel](#images) trains only its last layer. Its test accuracy is "
        "{private_images[frozen-federated-private mean]:.1f} % in one run."
    ),
    "private_tables": _table(
        ("Table, training rows", "Pooled; local-only", *PRIVATE_STUDIES.values()),
        (
            (
                f"{label}, {{private_tables[{name} rows]:,.0f}}",
                f"{{private_tables[{name} pooled]:.3f}}; {{private_tables[{name} alone]:.3f}}",
                *(f"{{private_tables[{name} {case}].mean:.3f}}" for case in PRIVATE_STUDIES),
            )
            for name, label in PRIVATE_TABLES.items()
        ),
    ),
    "private_persons": _table(
        ("AUROC; observed/expected", *PERSON_STUDIES.values()),
        (
            (
                label,
                *(
                    f"{{private_persons[{name} {case} auroc].mean:.3f}}; "
                    f"{{private_persons[{name} {case} ratio].mean:.2f}}"
                    for case in PERSON_STUDIES
                ),
            )
            for name, label in PERSON_TABLES.items()
        ),
    ),
    "private_periods": _table(
        ("Observed/expected deaths", *PERSON_STUDIES.values()),
        (
            (period, *(f"{{private_persons[periods {case} {period}].mean:.2f}}" for case in PERSON_STUDIES))
            for period in ("years 1 to 2", "years 3 to 5", "later years")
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
        ("", "Seconds per round", "MB per round", "Seconds to the next model after a kill"),
        (
            (
                label,
                f"{{peers[{key} round_s]:.2f}}",
                f"{{peers[{key} mb_a_round]:.1f}}",
                f"{{peers[{key} next_model_s]:.1f}}",
            )
            for key, label in PEERS.items()
        ),
    ),
}
