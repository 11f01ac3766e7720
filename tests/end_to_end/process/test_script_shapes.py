"""Ordinary scripts at three sites get the model of plain FedAvg, whether or not they are killed."""

import contextlib
import itertools
import json
import random
import re
import signal
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from appliance.site.client import SOCKET
from p2pfl_node import Node, declare_operators
from tests.end_to_end.process import plain_fedavg
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.cluster import cli
from tests.end_to_end.process.forked_command import ForkedCommand, ForkedScript
from tests.end_to_end.process.shapes import parts
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(900)

LAUNCHER = Path(__file__).with_name("shapes") / "launch.py"
LIBRARIES = ("tests.end_to_end.process.script_libraries",)
SITES = range(len(parts.TRAIN_SAMPLES))
PHASES = ("training", "evaluation", "saving", "submitting")


@dataclass(frozen=True)
class Shape:
    """A script in ``shapes``, which has the name of its site in ``plain_fedavg``.

    Attributes:
        first_phase: the phase of the first kill, which is the only one in CI.
        best_among: the global models from which the script selects its ``best.pt``, if it saves one.
        is_bundled: whether the sites' trainers start and restart the script in the run with one kill.
    """

    train_site: Callable
    first_phase: str
    ranks: int = 1
    epochs_per_round: int = 1
    local: tuple[str, ...] = ()
    best_among: slice | None = None
    is_bundled: bool = False

    @property
    def name(self):
        return self.train_site.__name__


SHAPES = [
    Shape(plain_fedavg.steps, "training", is_bundled=True),
    Shape(plain_fedavg.two_networks, "submitting", local=("generator.1.", "discriminator.3.")),
    Shape(plain_fedavg.resuming, "evaluation", epochs_per_round=2, best_among=slice(None)),
    Shape(plain_fedavg.ddp, "training", ranks=2),
    Shape(plain_fedavg.accelerated, "saving"),
    Shape(plain_fedavg.hugging_face, "saving"),
    Shape(plain_fedavg.lightning_module, "training", best_among=slice(1, None)),
]


class ShapeCluster(BundleCluster):
    """Its trainer runs only for a bundle, because it would take the work of a killed script that the test starts."""

    @contextlib.contextmanager
    def running_trainer(self):
        self._start_trainer()
        try:
            yield
        finally:
            self._trainer.terminate()
            self._trainer.wait()
            self._trainer = None


class Run:
    """One study of a script. ``kills`` has a site, a rank, a phase and the number of an event for each kill."""

    def __init__(self, cluster, shape, name, kills=()):
        self.cluster = cluster
        self.shape = shape
        self.name = name
        self.directory = cluster.work_dir / name
        self.processes = list(itertools.product(SITES, range(shape.ranks)))
        self._running = {}
        self._handled_kills = set()

        for process in self.processes:
            records = self._records(*process)
            records.mkdir(parents=True)
            (records / "plan.json").write_text(json.dumps([kill[2:] for kill in kills if kill[:2] == process]))
            (records / "events").touch()
            (records / "kills").touch()

    def events(self, site, rank):
        return (self._records(site, rank) / "events").read_text().split()

    def kills(self, site, rank):
        """Return the phase and the process ID of each kill so far."""
        return re.findall(r"(\w+) (\d+)\n", (self._records(site, rank) / "kills").read_text())

    def models(self):
        client = Node(self.cluster["node0"].config_path)
        return [client.weights(self.name, row["version"]) for row in client.models(self.name)]

    def best_model(self, site):
        return dict(torch.load(self.directory / f"site{site}/best.pt"))

    def run_bundled(self):
        with self.cluster.running_trainer():
            path = self._write_study(LAUNCHER, "--", f"{self.shape.name}.py", self.directory)
            self.cluster.run("study", "start", path)
            self.cluster.wait_state(self.name, "finished", within_s=400)

    def run_forked(self):
        path = self._write_study("--task", "script")

        # The command waits for the initial model, whose script may need a restart meanwhile.
        command = ForkedCommand(cli("study", "start", path, "--config", self.cluster["node0"].config_path))

        def have_ended():
            assert not command.poll()
            return self._supervise()

        try:
            for site in SITES:
                self._start_site(site)
            until(have_ended, f"the scripts of {self.name} end", within_s=400)
            self.cluster.wait_state(self.name, "finished")
        except AssertionError:
            self.cluster.invoke("study", "stop", self.name)  # or the next case's study would wait for its turn
            raise
        finally:
            for process in itertools.chain([command], *self._running.values()):
                process.kill()
                process.wait()

    def _records(self, site, rank):
        return self.directory / f"{site}-{rank}"

    def _write_study(self, *arguments):
        self.cluster.run("study", "new", self.name, "--rounds", plain_fedavg.ROUNDS, "--all-sites", *arguments)
        path = self.cluster.work_dir / f"{self.name}.toml"
        study = re.sub(r"(?m)^interval_s = .*", "interval_s = 0.0", path.read_text())
        study = re.sub(r"(?m)^epochs = .*", f"epochs = {self.shape.epochs_per_round}", study)
        path.write_text(study)
        return path

    def _start_site(self, site):
        workspace = self.directory / f"site{site}"
        workspace.mkdir(exist_ok=True)
        rendezvous = self.directory / f"rendezvous-{site}-{len(self._handled_kills)}"

        self._running[site] = []
        for rank in range(self.shape.ranks):
            variables = {"P2PFL_SITE": self.cluster[f"node{site}"].config.state / SOCKET, "P2PFL_STUDY": self.name}
            if self.shape.ranks > 1:
                variables.update(RANK=rank, WORLD_SIZE=self.shape.ranks)
                variables.update(INIT_METHOD=rendezvous.as_uri(), GLOO_SOCKET_IFNAME="lo")

            arguments = [LAUNCHER, f"{self.shape.name}.py", self.directory]
            with (workspace / "output.log").open("ab") as log:
                process = ForkedScript(arguments, LIBRARIES, variables, stdout=log, stderr=log, cwd=workspace)
            self._running[site].append(process)

    def _supervise(self):
        """Restart all ranks of a site after a kill, as ``torchrun`` does. Return whether all scripts have ended."""
        have_ended = True
        for site in SITES:
            statuses = [process.poll() for process in self._running[site]]
            if self._reap_killed(site):
                self._start_site(site)
                return False

            assert not any(statuses), (self.directory / f"site{site}/output.log").read_text()
            if None in statuses:
                have_ended = False
        return have_ended

    def _reap_killed(self, site):
        processes = {str(process.pid): process for process in self._running[site]}
        killed = {pid for rank in range(self.shape.ranks) for _, pid in self.kills(site, rank)} & processes.keys()
        if not killed:
            return False

        for pid in killed:
            assert processes[pid].wait(30) == -signal.SIGKILL
        for process in processes.values():
            process.kill()
            process.wait()
        self._handled_kills |= killed
        return True


def plan_kills(calm, count, seed):
    """Choose among the events of the uninterrupted run, from each phase in turn."""
    candidates = {}
    for site, rank in calm.processes:
        events = calm.events(site, rank)[:-1]  # after its last submission, a script is not needed any more
        for phase in PHASES:
            total = events.count(phase)
            for number in range(total):
                candidates.setdefault(phase, {})[site, rank, phase, number] = number / total

    # In the middle of a study, there is state to lose, and training that needs it.
    middle = [kill for kill, share in candidates[calm.shape.first_phase].items() if 0.4 <= share < 0.75]
    generator = random.Random(seed)
    kills = [generator.choice(middle)]
    for phase in itertools.islice(itertools.cycle(candidates), count - 1):
        kills.append(generator.choice([kill for kill in candidates[phase] if kill not in kills]))
    return kills


def select_best(models, site):
    """Return the model with the lowest loss on a site's validation set."""
    network = parts.create_network().eval()
    _, val_set = parts.read_rows(site)

    def loss(model):
        network.load_state_dict({name.removeprefix("network."): tensor for name, tensor in model.items()})
        return parts.compute_loss(network, val_set[:]).item()

    return min(models, key=loss)


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=2e-6)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with contextlib.closing(ShapeCluster(tmp_path_factory.mktemp("shapes"), len(SITES), accept_code=True)) as cluster:
        for node in cluster.nodes.values():
            node.has_trainer = False
            node.start()
        cluster.wait_leader()
        yield cluster


@pytest.mark.ci_cases("steps-1", "two_networks-1", "resuming-1", "ddp-1", "accelerated-1")
@pytest.mark.parametrize("kill_count", [1, 10])
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: shape.name)
def test_script_gets_the_model_of_plain_fedavg_with_and_without_kills(cluster, shape, kill_count):
    name = f"{shape.name.replace('_', '-')}-{kill_count}"
    declare_operators()
    expected = plain_fedavg.run_fedavg(shape.train_site, shape.local)

    calm = Run(cluster, shape, f"{name}-calm")
    calm.run_forked()
    models = calm.models()
    assert_close(models, [expected[0], *expected])  # the statistics round repeats the initial model

    kills = plan_kills(calm, kill_count, seed=name)
    print("kills:", kills)
    killed = Run(cluster, shape, f"{name}-killed", kills)
    if shape.is_bundled and kill_count == 1:  # after a second kill in one round, a trainer gives that round up
        killed.run_bundled()
    else:
        killed.run_forked()

    for process in killed.processes:
        phases = [phase for phase, _ in killed.kills(*process)]
        assert sorted(phases) == sorted(kill[2] for kill in kills if kill[:2] == process)
        assert killed.events(*process).count("start") > len(phases)
    torch.testing.assert_close(killed.models(), models, rtol=0, atol=0)

    if shape.best_among is not None:
        for run, site in itertools.product((calm, killed), SITES):
            assert_close(run.best_model(site), select_best(expected[shape.best_among], site))
