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
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster, default_privacy
from appliance.protocol.settings import Privacy, Rounds
from appliance.sdk.views.status import Status
from appliance.site.client import SOCKET
from p2pfl_node import Node
from tests.end_to_end.process.cluster import PORTS_PER_NODE, cli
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


def check_adapter(node: NodeProcess, study: str, out: Path, loss: float) -> None:
    """Check that PEFT loads version 2 of lora.py's study, and that it has the loss that the sites reported."""
    command = ["model", "export", "2", "--format", "peft", "--out", str(out), "--config", str(node.config_path)]
    result = CliRunner().invoke(main, [*command, "--study", study])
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


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "exchange"),
    [("plain_pytorch", "sum"), ("plain_pytorch", "sealed"), ("scikit_learn", "sum"), ("lora", "sum")],
)
def test_example_trainer_participates_in_study(script_cluster, tmp_path: Path, name: str, exchange: str) -> None:
    study = f"{name}-{exchange}".replace("_", "-")
    program = [EXAMPLES / f"{name}.py"]
    with script_cluster.run(program, program, program):
        script_cluster.start_study(study, {"exchange": exchange, "trusted_sites": True}, last=3, deadline_s=120.0)
        script_cluster.finish(study)

    node = script_cluster["node0"]
    lineage = node.lineage(study)[:4]
    if name == "lora":
        check_adapter(node, study, tmp_path / "adapter", lineage[2].metrics.loss)
    assert all(model.updates >= 2 for model in lineage[1:])
    assert len({model.digest for model in lineage}) == len(lineage)
    assert lineage[2].metrics.has_accuracy


@pytest.mark.release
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


@pytest.mark.release
def test_sealed_example_study_finishes(shared_cluster) -> None:
    node = shared_cluster["node1"]
    command = cli("study", "start", EXAMPLES / "sealed.toml", "--config", node.config_path)
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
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


@pytest.mark.release
def test_compare_studies_example_runs(shared_cluster) -> None:
    node = shared_cluster["node1"]
    Node(node.config_path).resume("ann")
    program = [sys.executable, str(EXAMPLES / "compare_studies.py")]
    environment = {**os.environ, "P2PFL_CONFIG": str(node.config_path)}
    result = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=150, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    first, second, *sites, prediction = result.stdout.splitlines()[-3 - SITES :]
    assert [line.partition(":")[0] for line in sites] == list(shared_cluster.nodes)
    assert first.startswith("small-steps: version ")
    assert second.startswith("large-steps: version ")
    assert prediction == "large-steps predicts 7"
    status = wait_until(node.status, "a status")
    expected = {"ann": "training", "small-steps": "finished", "large-steps": "finished"}
    assert expected.items() <= _states(status).items()
