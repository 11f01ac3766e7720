"""The ledger of a private script on real nodes. The script speaks the loop's protocol itself, and so needs no torch."""

import contextlib
import os
import signal

import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data
from appliance.trainer.confinement.launch import has_landlock
from appliance.trainer.privacy.ledger_entry import read_entries
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.confined_code import probe
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(300)

SCRIPT = """\
import time
import numpy as np
from appliance.common.errors import PrivacyError
from appliance.site.private_rounds import PrivateSite, begin, submit

for work in PrivateSite().work(initial={"w": np.zeros(2)}):
    if work._defines_metrics:
        continue
    try:
        grant = begin(work)
    except PrivacyError as error:
        work.fail(str(error), "privacy")
        continue
    if work.study_round == 2:
        while not work.progress(0.5):
            time.sleep(0.2)
        continue
    submit(work, grant, {"w": work.weights["w"] + 1})
"""


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(BundleCluster(tmp_path, 3, accept_code=True)) as cluster:
        for node in cluster.nodes.values():
            table = tmp_path / f"{node.name}.csv"
            table.write_text("\n".join(["age", *map(str, range(600))]))
            node.reconfigure(data={"table": Data("table", table, id=False)})
        cluster.start()
        cluster.wait_leader()
        yield cluster


def charged_rounds(cluster):
    ledgers = [node.config.state / "trainer" / "privacy" / "table.json" for node in cluster.nodes.values()]
    return [entry.spent.rounds for ledger in ledgers for entry in read_entries(ledger).values()]


def test_study_whose_sites_all_lose_their_last_round_to_a_crash_ends_with_its_model(cluster):
    (cluster.work_dir / "train.py").write_text(SCRIPT)
    cluster.run("study", "new", "dp", "train.py", "--epsilon", "1", "--batch-size", "250", "--rounds", "2")
    report = cluster.run("check", "dp.toml")
    assert "temporary ledger" in report
    assert "one for each row" in report
    assert not charged_rounds(cluster)

    cluster.run("study", "start", "dp.toml")
    until(lambda: charged_rounds(cluster) == [2, 2, 2], "the last round is charged", within_s=180)

    for pid in cluster.processes("train.py"):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    def read_status():
        return " ".join(cluster.invoke("status").stdout.split())

    until(lambda: "has spent its privacy budget" in read_status(), "the status", within_s=120)

    cluster.wait_state("dp", "finished", within_s=90)
    assert "privacy budget is spent" in cluster.run("study", "wait", "dp")
    assert charged_rounds(cluster) == [2, 2, 2]
    cluster.run("model", "export", "latest", "--study", "dp", "--out", "model")


def test_script_that_fails_after_each_charge_keeps_most_of_its_budget(cluster):
    failing = SCRIPT.replace(
        "    if work.study_round == 2:", "    assert not grant.steps\n    if work.study_round == 2:"
    )
    failing = failing.replace("except PrivacyError as", "except Exception as").replace(', "privacy")', ")")
    (cluster.work_dir / "train.py").write_text(failing)
    cluster.run("study", "new", "dp", "train.py", "--epsilon", "1", "--batch-size", "250", "--rounds", "9")
    cluster.run("study", "start", "dp.toml")

    until(lambda: "not tried again" in " ".join(cluster.invoke("status").stdout.split()), "the status", within_s=180)
    assert max(charged_rounds(cluster)) == 2


@pytest.mark.skipif(not has_landlock(), reason="needs Landlock")
def test_script_opens_no_dataset_in_check_or_in_a_round_and_check_needs_enough_units(cluster, tmp_path_factory):
    other = tmp_path_factory.mktemp("other")  # the working directory is on the import path, and so can be listed
    (other / "rows").write_text("1")
    for node in cluster.nodes.values():
        table = node.config.data["table"]
        table = replace(table, links={"link": table.path}, environment={"ROWS": str(table.path), "KEPT": "1"})
        node.reconfigure(data={"table": table, "other": Data(path=other)})
        cluster.run("reload", node=node.name)

    opening = f"""
assert "KEPT" in os.environ and not {{"ROWS", "P2PFL_DATA"}} & os.environ.keys()
assert not os.path.lexists("link")
site = re.findall(r"/(node[0-9])/", os.environ["P2PFL_SITE"]) or ["node0"]
assert not opens(f"{cluster.work_dir}/{{site[-1]}}.csv")
assert not glob.glob("{other}/*")
"""
    (cluster.work_dir / "train.py").write_text("import re" + probe(hidden=[other / "rows"]) + opening + SCRIPT)
    options = ("--data", "table", "--batch-size", "250", "--rounds", "1")
    cluster.run("study", "new", "strict", "train.py", "--epsilon", "0.05", *options)
    assert "add only noise" in " ".join(cluster.invoke("check", "strict.toml").stdout.split())

    cluster.run("study", "new", "dp", "train.py", "--epsilon", "1", *options)
    cluster.run("check", "dp.toml")
    cluster.run("study", "start", "dp.toml")
    cluster.wait_state("dp", "finished", within_s=120)
    assert charged_rounds(cluster) == [1, 1, 1]
