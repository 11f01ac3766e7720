"""p2pfl, the gossip library: five fully connected node processes. There is no leader: each node aggregates."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from bench.peers.contender import PARTICIPANTS, ModelRecord, RunConfig
from bench.peers.environments import Environment
from bench.peers.programs import Programs

VERSION = "0.4.4"
ENVIRONMENT = Environment(
    "p2pfl",
    # p2pfl can only be imported with its extra "dp" and these versions. Its extra "torch" would install PyTorch 2.2.
    (f"p2pfl[dp]=={VERSION}", "pyarrow<16", "huggingface-hub<0.24"),
    # Without this setting, the import starts Ray.
    "from p2pfl.settings import Settings; Settings.general.DISABLE_RAY = True; import p2pfl.node",
)
FIRST_PORT = 6660
OBSERVED, VICTIM = 0, 1


class Gossip:
    """p2pfl with the settings of its examples and its own TLS, but without Ray, which costs time and memory."""

    key = "p2pfl"
    title = f"p2pfl {VERSION}"
    has_aggregator = True
    recovery_timeout_s = 330.0
    """p2pfl waits up to 300 s for the model of a dead node."""

    def prepare(self) -> None:
        """Install p2pfl."""
        ENVIRONMENT.create()

    @contextmanager
    def running(self, job: RunConfig) -> Iterator["GossipRun"]:
        """Start five nodes. The first one waits until all are connected and starts training."""
        programs = Programs(job.directory, job.shards)
        try:
            for index in range(PARTICIPANTS):
                module = ("-m", "bench.peers.foreign.p2pfl_without_ray")
                arguments = (str(index), str(FIRST_PORT), str(job.rounds))
                programs.start(f"node{index}", ENVIRONMENT.program("python"), *module, *arguments)
            yield GossipRun(programs)
        finally:
            programs.kill_all()


class GossipRun:
    """Five nodes. The first one reports its models."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs

    def models(self) -> Sequence[ModelRecord]:
        """Return the models that the first node has reported."""
        return self._programs.models()

    def failure(self) -> str:
        """Return the error of a process that has failed; empty if none has."""
        return self._programs.failure()

    def kill_aggregator(self) -> str:
        """Kill a node: each is an aggregator."""
        self._programs.kill(f"node{VICTIM}")
        return "one of the five nodes (each aggregates)"

    def describe_survivors(self) -> str:
        """Describe how many nodes are still running."""
        return f"{len(self._programs.alive())} of {PARTICIPANTS} nodes run"

    def restart_aggregator(self) -> str:
        """Do nothing: nodes can't join while training is in progress."""
        return ""
