"""Four real nodes train the private trees that ``study new`` writes, and lose their leader on the way."""

import shutil
import subprocess
import sys

import lightgbm
import numpy as np
import pandas as pd
import pytest

from appliance.demo.cluster import LocalCluster
from appliance.demo.cluster_checks import agreed_leader, wait_until
from appliance.trainer.privacy.accounting import compute_epsilon
from appliance.trainer.privacy.ledger_entry import read_entries
from p2pfl_node import read_features
from tests.end_to_end.stories.trees_helpers import ROOT, run
from tests.ports import free_ports

ROUNDS = 33


@pytest.mark.release
@pytest.mark.timeout(500)
def test_private_trees_survive_the_leaders_death_within_their_budget(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    subprocess.run([sys.executable, ROOT / "examples/bank_tables.py"], check=True)
    shutil.copy("bank0.csv", "bank3.csv")
    tables = " ".join(f"--data table:bank{number}.csv" for number in range(4))
    run(f"init banks --nodes 4 {tables} --base-port {free_ports(40)}")
    files = sorted(tmp_path.glob("banks/node*/node.toml"))
    monkeypatch.setenv("P2PFL_CONFIG", str(files[0]))
    run("study new loans --label repaid --model trees --epsilon 3 --yes")

    with LocalCluster.running(files) as cluster:
        wait_until(lambda: agreed_leader(cluster), "a leader")
        run("study start loans.toml")
        wait_until(lambda: len(cluster.nodes[0].lineage("loans")) > 6, "the first trees", 180)
        leader = wait_until(lambda: agreed_leader(cluster), "a leader")
        leader.kill()
        survivor = next(node for node in cluster.nodes if node is not leader)
        assert len(survivor.lineage("loans")) < ROUNDS
        wait_until(lambda: survivor.status().leader not in (None, leader.config.node), "another leader")
        leader.start()
        monkeypatch.setenv("P2PFL_CONFIG", str(files[cluster.nodes.index(survivor)]))
        run("study wait loans")

        wait_until(lambda: "local only" in str(survivor.status().quality), "the local model", 120)
        run("evidence loans")
        run("model predict latest bank1.csv --common --out scored.csv")
        run("model predict latest bank1.csv --out personalized.csv")
        run("model export latest --format lightgbm --out loans.txt")

    ledgers = list(tmp_path.glob("banks/**/privacy/*.json"))
    assert len(ledgers) == len(files)
    for ledger in ledgers:
        [entry] = read_entries(ledger).values()
        assert entry.spent.rounds >= ROUNDS - 1
        assert "column counts" in entry.answers
        assert 2.7 < compute_epsilon((entry.spent,)) <= 3

    for name in ("personalized.csv", "scored.csv"):
        scored = pd.read_csv(name)
        assert (scored.repaid == scored.repaid_predicted).mean() > 0.8
    served = lightgbm.Booster(model_file="loans.txt").predict(read_features("loans.txt", "bank1.csv"))
    np.testing.assert_allclose(served, scored.repaid_yes, atol=1e-5)
