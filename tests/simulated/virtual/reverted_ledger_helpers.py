"""What ``test_reverted_ledger.py`` shares with other tests."""

import shutil

from msgspec.structs import replace

from appliance.trainer.privacy.restore_record import read_record
from tests.simulated.virtual.study_sites_helpers import study_of


def private_study(name, **settings):
    study = study_of(name, **settings)
    return replace(study, privacy=replace(study.privacy, epsilon=1.0, trusted_sites=True))


def ledgers(cluster, node):
    return cluster.configs[node].state / "trainer" / "privacy"


def charged_sites(cluster):
    return [node for node in cluster.configs if read_record(ledgers(cluster, node)).exhausted]


def revert(cluster, node, snapshot=None):
    shutil.rmtree(ledgers(cluster, node))
    if snapshot is not None:
        shutil.copytree(snapshot, ledgers(cluster, node))
    cluster[node]._services.trainer.restart()
