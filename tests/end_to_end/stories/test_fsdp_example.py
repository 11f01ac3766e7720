"""examples/fsdp.py trains one site on two hosts, with the same result as a single process."""

import contextlib
import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import safetensors.torch
import torch
from sklearn.datasets import load_digits
from torch import nn

from appliance.protocol.settings import Privacy, Rounds
from appliance.sdk.client import NodeApi
from appliance.site.client import SOCKET
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.examples_helpers import EXAMPLES, SITES
from tests.end_to_end.stories.machines import connected_namespaces
from tests.end_to_end.stories.own_trainers import cluster_with_trainers, trainer_output
from tests.ports import free_ports

ROUNDS = 2
ADDRESSES = ("10.0.0.11", "10.0.0.12")
SCALING_SITE = """
import numpy as np
from p2pfl_node import Site

shapes = {"0.weight": (64, 64), "0.bias": (64,), "2.weight": (10, 64), "2.bias": (10,)}
first = {name: np.random.default_rng(0).normal(0, 0.1, shape) for name, shape in shapes.items()}
for work in Site().work(initial=first):
    work.submit({name: 0.9 * tensor for name, tensor in work.weights.items()}, samples=499)
"""
"""Another site of the same size, whose update is known."""


@contextlib.contextmanager
def torchrun_agents(folder: Path, socket: Path) -> Iterator[list[subprocess.Popen]]:
    """Run the example on two hosts: network namespaces where they are permitted, otherwise the loopback interface."""
    with contextlib.ExitStack() as stack:
        try:
            namespaces = stack.enter_context(connected_namespaces(ADDRESSES))
            hosts = [(["ip", "netns", "exec", name], address, "eth0") for address, name in namespaces.items()]
        except (FileNotFoundError, subprocess.CalledProcessError):
            hosts = [([], "127.0.0.1", "lo")] * 2
        print(f"the hosts are {[address for _, address, _ in hosts]}")
        agents, port = [], free_ports()
        for rank, (prefix, address, interface) in enumerate(hosts):
            options = f"--nnodes 2 --node-rank {rank} --master-addr {hosts[0][1]} --master-port {port}"
            command = [
                *prefix,
                sys.executable,
                "-m",
                "torch.distributed.run",
                *options.split(),
                "--local-addr",
                address,
            ]
            environment = {
                **os.environ,
                "P2PFL_SITE": str(folder / "no-node" if rank else socket),
                "GLOO_SOCKET_IFNAME": interface,
                "OMP_NUM_THREADS": "1",
            }
            with (folder / f"trainer-host{rank}.log").open("wb") as log:
                agent = subprocess.Popen(
                    [*command, EXAMPLES / "fsdp.py", "0", str(SITES)], env=environment, stdout=log, stderr=log
                )
            stack.enter_context(agent)
            stack.callback(agent.terminate)  # torchrun stops its workers
            agents.append(agent)
        yield agents


def train_in_one_process(base: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    images, labels = (torch.tensor(values)[::SITES][:-100] for values in load_digits(return_X_y=True))
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    model.load_state_dict(base)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for epoch in range(2):
        for batch in torch.randperm(len(labels), generator=torch.Generator().manual_seed(epoch)).split(64)[:-1]:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images[batch].float() / 16), labels[batch]).backward()
            optimizer.step()
    return model.state_dict()


@pytest.mark.release
def test_fsdp_on_two_hosts_equals_training_in_one_process(tmp_path: Path) -> None:
    programs = ["-c", "pass"], ["-c", SCALING_SITE], ["-c", SCALING_SITE]
    rounds = Rounds(interval_s=0.0, quorum=SITES, last=ROUNDS)
    privacy = Privacy("sum", trusted_sites=True)  # without site metrics, whose norm limits would scale an update down
    with (
        cluster_with_trainers(tmp_path, *programs, privacy=privacy, rounds=rounds) as nodes,
        torchrun_agents(tmp_path, nodes[0].config.state / SOCKET) as agents,
    ):

        def is_finished() -> bool:
            assert [agent.poll() for agent in agents] == [None, None]
            status = nodes[0].status()
            return status is not None and [study.state for study in status.studies] == ["finished"]

        try:
            until(is_finished, "the study is finished", within_s=150, every_s=0.25)
        finally:
            print(trainer_output(tmp_path))
        api, lineage = NodeApi(nodes[0].config.state), nodes[0].lineage()[1:]  # from the statistics round
        models = [safetensors.torch.load(api.model(entry)) for entry in lineage]
    assert [entry.updates for entry in lineage[1:]] == [SITES] * ROUNDS
    for base, committed in itertools.pairwise(models):
        trained = train_in_one_process(base)
        expected = {name: (trained[name] + 2 * 0.9 * base[name]) / SITES for name in base}
        torch.testing.assert_close(committed, expected, rtol=0, atol=1e-6)
    assert lineage[-1].metrics.loss > 0
    for rank in (0, 1):
        assert f"rank {rank} holds 2405 of 4810 parameters" in trainer_output(tmp_path)
