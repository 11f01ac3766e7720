"""The programs of examples/ train for real nodes, or operate one."""

import contextlib
import itertools
import os
import runpy
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.local.cluster import NodeProcess
from appliance.local.cluster_checks import wait_until
from appliance.local.demo.scenario import PAPER_PRIVACY
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster, default_privacy
from appliance.protocol.settings import Privacy, Rounds
from appliance.sdk.views.status import Status
from appliance.site.client import SOCKET
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.cluster import PORTS_PER_NODE, cli, plan
from tests.ports import free_ports

EXAMPLES = Path(__file__).parents[3] / "examples"
SITES = 3
TORCHRUN = ("-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-port")


@contextlib.contextmanager
def cluster_with_trainers(
    folder: Path, *programs: list[str], privacy: Privacy | None = None, rounds: Rounds | None = None
) -> Iterator[list[NodeProcess]]:
    """Run one node per program, with that program as its only trainer. ``privacy`` defaults to that of ``init``."""
    plan = ClusterPlan(
        nodes=len(programs),
        base_port=free_ports(PORTS_PER_NODE * len(programs)),
        rounds=rounds or Rounds(interval_s=0.0),
        privacy=privacy or default_privacy(len(programs)),
    )
    nodes = [NodeProcess.from_config(file) for file in create_cluster(folder / "c", plan)]
    trainers = []
    try:
        for number, (node, program) in enumerate(zip(nodes, programs, strict=True)):
            node.start()
            environment = {**os.environ, "P2PFL_SITE": str(node.config.state / SOCKET), "OMP_NUM_THREADS": "1"}
            log = (folder / f"trainer{number}.log").open("wb")
            with log:
                command = [sys.executable, *program, str(number), str(len(programs))]
                trainers.append(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        yield nodes
    finally:
        for trainer in trainers:
            trainer.terminate()
            trainer.wait()
        for node in nodes:
            node.kill()


def trainer_output(folder: Path) -> str:
    """Return what the trainers printed."""
    return "\n".join(log.read_text() for log in sorted(folder.glob("trainer*.log")))


def check_adapter(node: NodeProcess, out: Path, loss: float) -> None:
    """Check that PEFT loads version 2 of lora.py's study, and that it has the loss that the sites reported."""
    command = ["model", "export", "2", "--format", "peft", "--out", str(out), "--config", str(node.config_path)]
    result = CliRunner().invoke(main, command)
    assert result.exit_code == 0, result.output
    losses = []
    for shard in range(SITES):
        with mock.patch("sys.argv", ["lora.py", str(shard), str(SITES)]), mock.patch("p2pfl_node.Site"):
            example = runpy.run_path(str(EXAMPLES / "lora.py"))
        example["torch"].manual_seed(0)
        base = example["BertForSequenceClassification"](example["config"])
        model = sys.modules["peft"].PeftModel.from_pretrained(base, out)
        losses.append(model(input_ids=example["validation_texts"], labels=example["validation_labels"]).loss.item())
    # A slow site may have missed the round.
    means = [statistics.mean(each) for count in (2, SITES) for each in itertools.combinations(losses, count)]
    assert any(mean == pytest.approx(loss, abs=1e-4) for mean in means), (losses, loss)


@pytest.mark.parametrize(
    ("name", "privacy"),
    [
        ("plain_pytorch", None),
        pytest.param("plain_pytorch", PAPER_PRIVACY, marks=pytest.mark.nightly),
        ("scikit_learn", None),
        ("lora", None),
    ],
    ids=["plain_pytorch", "plain_pytorch-sealed", "scikit_learn", "lora"],
)
def test_example_trainer_participates_in_study(tmp_path: Path, name: str, privacy: Privacy | None) -> None:
    with cluster_with_trainers(tmp_path, *[[str(EXAMPLES / f"{name}.py")]] * SITES, privacy=privacy) as nodes:

        def has_three_rounds() -> bool:
            status = nodes[0].status()
            return status is not None and status.model is not None and status.model.version >= 3

        try:
            wait_until(has_three_rounds, "three rounds", timeout_s=150)
        finally:
            print(trainer_output(tmp_path))
        lineage = nodes[0].lineage()
        if name == "lora":
            check_adapter(nodes[0], tmp_path / "adapter", lineage[2].metrics.loss)
    assert all(model.updates >= 2 for model in lineage[1:])
    assert len({model.digest for model in lineage}) == len(lineage)
    assert lineage[2].metrics.has_accuracy


@pytest.mark.nightly
def test_torchrun_example_trains_with_two_workers(tmp_path: Path) -> None:
    distributed = [*TORCHRUN, str(free_ports()), str(EXAMPLES / "torchrun.py")]
    single = [str(EXAMPLES / "plain_pytorch.py")]
    with cluster_with_trainers(tmp_path, distributed, single, single) as nodes:
        try:
            wait_until(nodes[1].status, "the node responds", timeout_s=60)
            # torchrun starts slowly, and the other two sites need not wait for it.
            wait_until(
                lambda: [model.updates for model in nodes[1].lineage()].count(SITES) >= 2,
                "two rounds with all sites",
                timeout_s=150,
            )
        finally:
            print(trainer_output(tmp_path))
    assert "2 workers have trained on 499 samples" in trainer_output(tmp_path)


def test_sealed_example_study_finishes(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(SITES, exchange="sum"))
    cluster.start()
    cluster.wait_version(1)
    node = cluster["node1"]
    for args in (("pause", "ann"), ("start", EXAMPLES / "sealed.toml")):
        result = subprocess.run(
            cli("study", *args, "--config", node.config_path), capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stderr
        assert "privacy.exchange" not in result.stderr, "the file sets the exchange explicitly"
    name = "robust-median"
    finished = {name: "finished"}
    wait_until(lambda: finished.items() <= _states(node.status()).items(), f"{name} is finished", timeout_s=90)
    lineage = node.lineage(name)
    assert [model.updates for model in lineage[1:]] == [SITES] * 5
    assert lineage[-1].accuracy > 0.8


def _states(status: Status | None) -> dict[str, str]:
    return {} if status is None else {study.name: study.state for study in status.studies}


def test_compare_studies_example_runs(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plan(3))
    cluster.start()
    cluster.wait_version(1)
    node = cluster["node1"]
    program = [sys.executable, str(EXAMPLES / "compare_studies.py")]
    environment = {**os.environ, "P2PFL_CONFIG": str(node.config_path)}
    result = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=150, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    first, second, *sites, prediction = result.stdout.splitlines()[-3 - SITES :]
    assert [line.partition(":")[0] for line in sites] == list(cluster.nodes)
    assert first.startswith("small-steps: version ")
    assert second.startswith("large-steps: version ")
    assert prediction == "large-steps predicts 7"
    status = wait_until(node.status, "a status")
    assert {study.name: study.state for study in status.studies} == {
        "ann": "training",
        "small-steps": "finished",
        "large-steps": "finished",
    }
