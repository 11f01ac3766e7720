"""The fraud demo: five banks train a global model while two leaders are killed, then baselines are compared."""

import contextlib
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import pyarrow as pa
import pyarrow.csv
from rich.box import SIMPLE_HEAD
from rich.table import Table

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, Rounds, TaskSettings, Training
from appliance.common.study import Study
from appliance.config.cluster_init import ClusterPlan, create_cluster, privacy_for
from appliance.local.cluster import LocalCluster, free_base_port
from appliance.local.cluster_checks import all_have, fullest, leader_of_all, statuses, until
from appliance.local.fraud.payments import BANKS, KINDS, NEVER_SEEN, SHOPS, payments
from appliance.local.simulation import Simulation
from appliance.operator.views import LineageEntry

ROUNDS = 10
KILLED_IN = (3, 7)
PERFECT = 0.95
"""F1 of a model that detects all fraud, given that a tenth of it is labelled as legitimate."""
NUMBERS = (
    "amount",
    "account_days",
    "hours_since_last",
    "km_from_last",
    "payments_today",
    "payments_usual",
    "hour_of_day",
)
TASK = TaskSettings(
    name="tabular",
    data="table",
    options={
        "label": "fraud",
        "classes": ["no", "yes"],
        "numbers": list(NUMBERS),
        "categories": {"country": 8, "shop": list(SHOPS)},
    },
)
TRAINING = Training(batch_size=128)

_Say = Callable[[str], None]


def write_files(folder: Path, seed: int) -> list[Data]:
    """Write each bank's training and validation files, and return their data settings."""
    folder.mkdir(parents=True, exist_ok=True)
    found = []
    for bank in range(BANKS):
        files = [folder / f"bank{bank + 1}.csv", folder / f"bank{bank + 1}-tests.csv"]
        for file, tested in zip(files, (False, True), strict=True):
            payments(bank, seed, tested=tested).write(file)
        found.append(Data("table", files[0], files[1]))
    return found


def learn_together(folder: Path, banks: Sequence[Data], say: _Say) -> list[LineageEntry]:
    """Run one node per bank until all rounds are committed, killing the leader twice. Return the lineage."""
    plan = ClusterPlan(
        nodes=BANKS,
        base_port=free_base_port(BANKS),
        name="banks",
        data=banks[0],
        each=tuple(banks),
        task=TASK,
        training=TRAINING,
        rounds=Rounds(last=ROUNDS, interval_s=0.0, deadline_s=60.0, watch="f1"),
        privacy=privacy_for(BANKS),
    )
    began = time.monotonic()
    with LocalCluster.running(create_cluster(folder, plan)) as cluster:
        say(f"{BANKS} banks with one node each; no payment data leaves a bank")
        for round_ in range(1, ROUNDS + 1):
            # Version 1 comes from the statistics round, so training round n produces version n + 1.
            until(lambda: _has(cluster, round_), f"round {round_}")  # noqa: B023 - called in this iteration
            model = _lineage(cluster)[round_ + 1]
            say(f"{time.monotonic() - began:5.1f} s  round {round_}: {model.updates} banks have trained")
            if round_ + 1 in KILLED_IN:
                leader = until(lambda: leader_of_all(cluster), "a leader")
                leader.kill()
                say(f"         kill -9 {leader.name}, the leader, in round {round_ + 1}")
                until(lambda: _has(cluster, round_ + 1), "the next leader's round")  # noqa: B023 - as above
                leader.start()
        until(lambda: _is_over(cluster), "the final model to be evaluated")
        say(f"{time.monotonic() - began:5.1f} s  all banks have evaluated the final model")
        return _lineage(cluster)


def _has(cluster: LocalCluster, round_: int) -> bool:
    return any(all_have(round_ + 1, [status]) for status in statuses(cluster.nodes))


def _lineage(cluster: LocalCluster) -> list[LineageEntry]:
    found: list[list[LineageEntry]] = [[]]
    for node in cluster.nodes:
        with contextlib.suppress(OperatorError):  # a node was killed, or is starting
            found.append(node.lineage())
    return fullest(found)


def _is_over(cluster: LocalCluster) -> bool:
    return any(study.state == "finished" for status in statuses(cluster.nodes) for study in status.studies)


def compare(folder: Path, banks: Sequence[Data]) -> tuple[list[float], float]:
    """Return the F1 of each bank's local-only model and of a centralized model, with the same network and rounds."""
    study = Study(name="fraud", task=TASK, training=TRAINING)
    simulation = Simulation(study, banks, folder)
    alone = [metrics.f1 or 0.0 for metrics in simulation.alone(ROUNDS)]
    everything = folder / "all.csv"
    tables = [pyarrow.csv.read_csv(bank.path) for bank in banks]
    pyarrow.csv.write_csv(pa.concat_tables(tables), everything)
    return alone, simulation.pooled(Data("table", everything, banks[0].held_out), ROUNDS).f1 or 0.0


def table(alone: Sequence[float], together: float, pooled: float) -> Table:
    """Return the table that compares the models."""
    found = Table(box=SIMPLE_HEAD, title="Fraud detection (F1 score)", title_justify="left")
    found.add_column("training")
    found.add_column("fraud types never seen")
    found.add_column("F1", justify="right")
    kinds = list(KINDS)
    for bank, f1 in enumerate(alone):
        found.add_row(f"bank {bank + 1} alone", ", ".join(kinds[kind] for kind in NEVER_SEEN[bank]), f"{f1:.3f}")
    found.add_row("all banks, federated", "", f"{together:.3f}", style="bold")
    found.add_row("centralized", "(banks may not pool their data)", f"{pooled:.3f}")
    found.caption = f"A tenth of all fraud is labelled as legitimate, so a perfect detector reaches about {PERFECT}."
    found.caption_justify = "left"
    return found
