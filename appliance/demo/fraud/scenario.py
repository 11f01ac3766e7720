"""The fraud demo: five banks train a global model despite two leader kills, and it is compared with baselines."""

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import pyarrow as pa
import pyarrow.csv
from rich.box import SIMPLE_HEAD
from rich.table import Table

from appliance.common.errors import OperatorError
from appliance.demo.cluster import LocalCluster, find_free_base_port
from appliance.demo.cluster_checks import (
    agreed_leader,
    fetch_statuses,
    most_complete_lineage,
    wait_until,
)
from appliance.demo.fraud.payments import BANKS, FRAUD_TYPES, MISSING_FRAUD_TYPES, SHOPS, generate_payments
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster, default_privacy
from appliance.protocol.settings import Data, Privacy, Rounds, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.sdk.views.models import LineageEntry
from appliance.simulation.simulation import Simulation

ROUNDS = 10
KILL_ROUNDS = (3, 7)
PERFECT_F1 = 0.95
"""F1 of a model that detects all fraud, given that a tenth of it is labeled as legitimate."""
NUMERIC_COLUMNS = (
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
        "numbers": list(NUMERIC_COLUMNS),
        "categories": {"country": 8, "shop": list(SHOPS)},
    },
)
TRAINING = Training(batch_size=128)

_Report = Callable[[str], None]


def write_datasets(directory: Path, seed: int) -> list[Data]:
    """Write each bank's training and validation files, and return their data settings."""
    directory.mkdir(parents=True, exist_ok=True)
    datasets = []
    for bank in range(BANKS):
        name = f"bank{bank + 1}"
        training_file = directory / f"{name}.csv"
        validation_file = directory / f"{name}-tests.csv"
        generate_payments(bank, seed, held_out=False).write(training_file)
        generate_payments(bank, seed, held_out=True).write(validation_file)
        datasets.append(Data(source="table", path=training_file, held_out=validation_file))
    return datasets


def train_federated(directory: Path, banks: Sequence[Data], report: _Report) -> list[LineageEntry]:
    """Run one node per bank until all rounds are committed, killing the leader twice. Return the lineage."""
    plan = ClusterPlan(
        nodes=BANKS,
        base_port=find_free_base_port(BANKS),
        name="banks",
        data=banks[0],
        data_per_node=tuple(banks),
        task=TASK,
        training=TRAINING,
        rounds=Rounds(last=ROUNDS, interval_s=0.0, deadline_s=60.0, grace_s=0.0, watch="f1"),
        privacy=default_privacy(BANKS),
    )
    started_at = time.monotonic()

    def log(text: str) -> None:
        elapsed_s = time.monotonic() - started_at
        report(f"{elapsed_s:5.1f} s  {text}")

    with LocalCluster.running(create_cluster(directory, plan)) as cluster:
        report(f"{BANKS} banks with one node each; no payment data leaves a bank")
        for round_ in range(1, ROUNDS + 1):
            wait_until(partial(_is_round_committed, cluster, round_), f"round {round_}")
            model = _lineage(cluster)[_version_of(round_)]
            log(f"round {round_}: {model.updates} banks have trained")

            next_round = round_ + 1
            if next_round in KILL_ROUNDS:
                _kill_leader(cluster, next_round, report)

        wait_until(lambda: _is_finished(cluster), "the final model to be evaluated")
        log("all banks have evaluated the final model")
        return _lineage(cluster)


def _kill_leader(cluster: LocalCluster, round_: int, report: _Report) -> None:
    """Kill the leader, and restart it once its successor has committed the round."""
    leader = wait_until(lambda: agreed_leader(cluster), "a leader")
    leader.kill()
    report(f"         kill -9 {leader.name}, the leader, in round {round_}")

    wait_until(lambda: _is_round_committed(cluster, round_), "the next leader's round")
    leader.start()


def _version_of(round_: int) -> int:
    """Return the model version that a training round produces. Version 1 comes from the statistics round."""
    return round_ + 1


def _is_round_committed(cluster: LocalCluster, round_: int) -> bool:
    versions = [status.model.version for status in fetch_statuses(cluster.nodes) if status.model is not None]
    return any(version >= _version_of(round_) for version in versions)


def _lineage(cluster: LocalCluster) -> list[LineageEntry]:
    """Return the most complete lineage that any node has; an empty list if no node responds."""
    lineages: list[list[LineageEntry]] = [[]]
    for node in cluster.nodes:
        with contextlib.suppress(OperatorError):  # a node was killed, or is starting
            lineages.append(node.lineage())
    return most_complete_lineage(lineages)


def _is_finished(cluster: LocalCluster) -> bool:
    for status in fetch_statuses(cluster.nodes):
        for study in status.studies:
            if study.state == "finished":
                return True
    return False


def train_baselines(directory: Path, banks: Sequence[Data]) -> tuple[list[float], float]:
    """Return the F1 of each bank's local-only model and of a centralized model, with the same network and rounds."""
    study = Study(name="fraud", task=TASK, training=TRAINING, privacy=Privacy(exchange="sealed"))  # one site has no sum
    simulation = Simulation(study, banks, directory)
    local_only = [metrics.f1 or 0.0 for metrics in simulation.train_local_only(ROUNDS)]

    pooled_file = directory / "all.csv"
    tables = [pyarrow.csv.read_csv(bank.path) for bank in banks]
    pyarrow.csv.write_csv(pa.concat_tables(tables), pooled_file)
    pooled = Data(source="table", path=pooled_file, held_out=banks[0].held_out)
    centralized = simulation.train_centralized(pooled, ROUNDS)
    return local_only, centralized.f1 or 0.0


def comparison_table(local_only: Sequence[float], federated: float, centralized: float) -> Table:
    """Return the table that compares the models."""
    table = Table(box=SIMPLE_HEAD, title="Fraud detection (F1 score)", title_justify="left")
    table.add_column("training")
    table.add_column("fraud types never seen")
    table.add_column("F1", justify="right")

    fraud_names = list(FRAUD_TYPES)
    for bank, f1 in enumerate(local_only):
        never_seen = ", ".join(fraud_names[index] for index in MISSING_FRAUD_TYPES[bank])
        table.add_row(f"bank {bank + 1} alone", never_seen, f"{f1:.3f}")
    table.add_row("all banks, federated", "", f"{federated:.3f}", style="bold")
    table.add_row("centralized", "(banks may not pool their data)", f"{centralized:.3f}")

    table.caption = f"A tenth of all fraud is labeled as legitimate, so a perfect detector reaches about {PERFECT_F1}."
    table.caption_justify = "left"
    return table
