"""Templates for the tables and lines with figures in the documents, by name: Markdown with ``{PART[FIGURE]}``."""

from collections.abc import Iterable, Mapping
from typing import get_args

from appliance.common.model_metadata import Encoding
from appliance.common.settings import SERVER_OPTIMIZERS, StrategyName
from bench.peers import flower, flower_legacy, gossip
from bench.results.parts import SKEWED_ROUNDS

ATTACKS = {
    "none": "nothing false",
    "sign flipped, times 10": "the opposite of its update, ten times as large",
    "scaled, times 100": "its update, a hundred times as large",
    "random noise": "random numbers",
    "labels flipped": "a model trained on wrong labels",
    "labels flipped, 10^12 samples": "the same, and claims 10^12 rows",
}
BEAR_ATTACKS = ("median", "trimmed-mean", "krum", "norm-clipping")
JOINING = {
    "hospitals": "four hospitals: who has a heart disease",
    "clinics": "three clinics: is it cancer?",
    "banks": "five banks: is it fraud?",
}
PEERS = {
    "ours-sum": "p2pfl-node, as `init` sets it",
    "ours-sealed": 'p2pfl-node, `exchange = "sealed"`',
    "flower-legacy": flower_legacy.FlowerLegacy.title.replace("start_server", "`start_server`"),
    "flower": flower.Flower.title,
    "p2pfl": gossip.Gossip.title,
}


def _table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a Markdown table."""
    head = list(headings)
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


BLOCKS: Mapping[str, str] = {
    "headlines": """
| | p2pfl-node | For comparison |
|---|---|---|
| Five banks look for fraud: F1 | **{fraud[together].median:.3f}** | {fraud[alone].median:.3f} alone; \
{fraud[pooled].median:.3f} with all data in one place |
| Sites whose forecasts are worse than alone | **{joining[worse own]:.0f} of {joining[sites]:.0f}** | \
{joining[worse together]:.0f} with the common model only |
| The paper's experiment on MNIST: accuracy | **{table1[aggregated].median:.2f} %** | 96.04 % in the paper |
| The leader is killed: another node leads after | **{failover[leader_s]:.2f} s** | 20 s in the paper |
| Five sites on one machine: a round takes | **{rounds[round_s]:.2f} s** | {rounds[plain_s]:.2f} s for the training \
alone, in plain PyTorch |
""",
    "fraud": """
| Who learns | F1 |
|---|---|
| a bank alone, mean of the five | {fraud[alone]:.3f} |
| **all banks together** | **{fraud[together]:.3f}** |
| all payments in one place, which no bank may do | {fraud[pooled]:.3f} |
""",
    "joining": _table(
        ("Log loss, less is better", "Alone", "Together", "With an own part"),
        (
            *(
                (label, *(f"{{joining[{table} {way}]:.3f}}" for way in ("alone", "together", "own")))
                for table, label in JOINING.items()
            ),
            (
                "**sites that fare worse than alone**",
                "",
                "{joining[worse together]:.0f} of {joining[sites]:.0f}",
                "**{joining[worse own]:.0f} of {joining[sites]:.0f}**",
            ),
        ),
    ),
    "table1": """
| Accuracy, % | Here | Paper |
|---|---|---|
| model at the start | {table1[start]:.2f} | 91.03 |
| participants, mean | {table1[participants]:.2f} | 94.57 |
| **aggregated model** | **{table1[aggregated]:.2f}** | **96.04** |
""",
    "failover": """
| Seconds after the kill | Median | Worst | Paper |
|---|---|---|---|
| another node leads | **{failover[leader_s]:.2f}** | {failover[worst leader_s]:.2f} | 20 |
| the next model is committed | {failover[model_s]:.2f} | {failover[worst model_s]:.2f} | |
""",
    "rounds": """
| What five sites do with 12,000 images each | Seconds |
|---|---|
| train, in plain PyTorch | {rounds[plain_s]:.2f} |
| train, in the loop of p2pfl-node | {rounds[product_s]:.2f} |
| **a whole round: judge, train, encrypt, send, average, commit** | **{rounds[round_s]:.2f}** |
| the whole round, divided by plain PyTorch | {rounds[to_plain]:.2f} |
""",
    "exchanges": """
| `privacy.exchange` | Seconds a round |
|---|---|
| `sealed`: the leader reads each update | {exchanges[sealed]:.2f} |
| `sum`: nobody reads a single update | {exchanges[sum]:.2f} |
| for comparison, no encryption of updates | {exchanges[open]:.2f} |
""",
    "sums": """
| Parameters | 5 sites | 40 sites |
|---|---|---|
| 392,000 | {sums[392000 5]:.2f} | {sums[392000 40]:.2f} |
| 100 million | {sums[100000000 5]:.1f} | {sums[100000000 40]:.1f} |
""",
    "scaling": _table(
        ("Nodes", "Seconds a round", "Processor seconds a node and round", "MB a node and round"),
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
        ("Parameters", "Seconds a round", "Most memory of a node, GB", "Most memory of the trainer, GB"),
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
    "attacks": _table(
        ("The liar sends", "`mean`", *(f"`{strategy}`" for strategy in BEAR_ATTACKS)),
        (
            (label, *(f"{{attacks[{attack} {strategy}]:.1f}}" for strategy in ("mean", *BEAR_ATTACKS)))
            for attack, label in ATTACKS.items()
        ),
    ),
    "strategies": _table(
        ("Strategy", *(f"Round {round_}" for round_ in SKEWED_ROUNDS)),
        (
            (f"`{strategy}`", *(f"{{strategies[{strategy} {round_}]:.1f}}" for round_ in SKEWED_ROUNDS))
            for strategy in get_args(StrategyName)
        ),
    ),
    "digits": _table(
        ("Strategy", "Round 40"),
        ((f"`{strategy}`", f"{{digits[{strategy} 40]:.1f}}") for strategy in ("mean", *SERVER_OPTIMIZERS)),
    ),
    "compression": _table(
        ("`delivery.compression`", "MB an update", "Accuracy, %"),
        (
            (f"`{encoding}`", f"{{compression[{encoding} mb]:.2f}}", f"{{compression[{encoding} accuracy]:.1f}}")
            for encoding in get_args(Encoding)
        ),
    ),
    "privacy": _table(
        ("`epsilon`", "Images of digits: accuracy, %", "Payments: AUROC"),
        (
            (epsilon, f"{{privacy[mnist {epsilon}]:.1f}}", f"{{privacy[fraud {epsilon}]:.3f}}")
            for epsilon in ("none", "8", "3", "1")
        ),
    ),
    "peers": _table(
        ("", "Seconds a round", "Memory of all, MB", "MB a round", "Seconds to the next model after a kill"),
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
