"""The nodes' work does not exceed the counts in ``work_counts.csv``.

After an intended rise or a saving, run this file with ``--rewrite`` and without ``-n``, and commit the table.
``Meter.measure`` explains the columns. The counts miss work inside NumPy, PyTorch, TLS and HTTP.
"""

import csv
from pathlib import Path

import pytest

from appliance.cluster.pki import consensus_signer, leader_statements
from appliance.federation.storage import verified_copies
from appliance.federation.storage.models import ModelStore
from appliance.node import node
from tests.results.workloads import WORKLOADS
from tests.simulated.virtual.loop import run_on_virtual_time
from tests.simulated.virtual.network import VirtualMesh

TABLE = Path(__file__).with_name("work_counts.csv")
TOLERANCE = 0.05
"""Small enough to notice one more round trip or fsync in a round."""

CASES = [
    *(pytest.param(name, 5) for name in WORKLOADS),
    *(
        pytest.param(name, 20, marks=[pytest.mark.release, pytest.mark.timeout(900)])
        for name in ("small_round", "idle_second")
    ),
]

Counts = dict[str, float]


def read_table() -> dict[tuple[str, int], Counts]:
    table = {}
    for row in csv.DictReader(TABLE.read_text().splitlines()):
        case = (row.pop("workload"), int(row.pop("sites")))
        table[case] = {kind: float(count) for kind, count in row.items() if count}
    return table


def rewrite_row(workload: str, sites: int, counts: Counts) -> None:
    table = read_table()
    table[workload, sites] = counts
    with TABLE.open("w") as file:
        writer = csv.DictWriter(file, ["workload", "sites", *counts], extrasaction="ignore", lineterminator="\n")
        writer.writeheader()
        for (name, size), row in sorted(table.items()):
            writer.writerow({"workload": name, "sites": size, **row})


def find_growth(workload: str, sites: int, counts: Counts) -> dict[str, str]:
    recorded = read_table()[workload, sites]
    return {
        kind: f"{recorded[kind]} -> {count}"
        for kind, count in counts.items()
        if count > (1 + TOLERANCE) * recorded[kind]
    }


@pytest.mark.ci_cases("small_round-5", "idle_second-5")
@pytest.mark.parametrize(("workload", "sites"), CASES)
def test_work_does_not_exceed_recorded_counts(workload, sites, tmp_path, pytestconfig):
    counts = run_on_virtual_time(WORKLOADS[workload](tmp_path, sites))
    if pytestconfig.getoption("--rewrite"):
        assert not hasattr(pytestconfig, "workerinput"), "workers would overwrite each other's rows; remove -n"
        rewrite_row(workload, sites, counts)

    growth = find_growth(workload, sites, counts)
    assert not growth, f"{growth}; if this is intended, run the test with --rewrite"


def call_twice(monkeypatch, owner, name):
    function = getattr(owner, name)

    def twice(*arguments):
        function(*arguments)
        return function(*arguments)

    monkeypatch.setattr(owner, name, twice)


def verify_twice(monkeypatch):
    call_twice(monkeypatch, consensus_signer, "verify_signature")
    call_twice(monkeypatch, leader_statements, "verify_signature")


def sync_twice(monkeypatch):
    call_twice(monkeypatch, ModelStore, "_sync_directory")


def hash_models_twice(monkeypatch):
    call_twice(monkeypatch, verified_copies, "compute_digest")


def send_twice(monkeypatch):
    call_twice(monkeypatch, VirtualMesh, "send")


def check_health_at_every_tick(monkeypatch):
    monkeypatch.setattr(node, "HEALTH_CHECK_INTERVAL_S", 0.0)


@pytest.mark.release
@pytest.mark.parametrize(
    ("waste", "workload", "kinds"),
    [
        (check_health_at_every_tick, "idle_second", {"calls", "leader_calls"}),
        (verify_twice, "small_round", {"signatures"}),
        (sync_twice, "small_round", {"fsyncs"}),
        (send_twice, "small_round", {"messages", "sent_kb", "busiest_kb"}),
        (hash_models_twice, "large_round", {"hashed_kb"}),
    ],
)
def test_wasteful_build_exceeds_recorded_counts(waste, workload, kinds, tmp_path, monkeypatch):
    waste(monkeypatch)
    counts = run_on_virtual_time(WORKLOADS[workload](tmp_path, 5))
    assert kinds <= find_growth(workload, 5, counts).keys()
