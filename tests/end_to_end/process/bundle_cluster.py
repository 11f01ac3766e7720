"""A cluster without a first study, whose trainers run the bundles of a test, and its command line."""

import contextlib
import os
import subprocess
from pathlib import Path

from msgspec.structs import replace

from appliance.protocol.settings import Consensus
from tests.end_to_end.process.cluster import Cluster, cli, plan
from tests.end_to_end.process.forked_command import run_forked
from tests.end_to_end.process.waiting import until


class BundleCluster(Cluster):
    def __init__(self, folder: Path, nodes: int, *, accept_code: bool) -> None:
        consensus = Consensus(heartbeat_interval_s=0.3, election_timeout_s=3.0)
        super().__init__(folder / "cluster", plan(nodes, consensus=consensus))
        self.work_dir = folder
        for node in self.nodes.values():
            studies = replace(node.config.studies, first=None, accept_code=accept_code)
            node.reconfigure(studies=studies, trainer=replace(node.config.trainer, personalization=False))

    def invoke(self, *arguments, node="node0") -> subprocess.CompletedProcess:
        """Run a command in the cluster's directory."""
        environment = {**os.environ, "P2PFL_CONFIG": str(self[node].config_path)}
        return run_forked(cli(*arguments), stderr=subprocess.STDOUT, cwd=self.work_dir, env=environment)

    def run(self, *arguments, node="node0") -> str:
        """Return the output of a command that must succeed, on one line."""
        result = self.invoke(*arguments, node=node)
        assert result.returncode == 0, "\n".join([result.stdout, *(f"{name}:\n{log}" for name, log in self.logs())])
        return " ".join(result.stdout.split())

    def view(self, name, node="node0"):
        return self[node].api.study(name).view

    def wait_state(self, name, state, node="node0", within_s=240):
        until(lambda: self.view(name, node).state == state, f"{name} is {state}", within_s=within_s, every_s=0.2)

    def processes(self, word: str) -> list[int]:
        """Return the IDs of the trainer's descendants that have this word in their command line."""
        parents, matches = {}, []
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                parents[int(path.name)] = int((path / "stat").read_text().rpartition(")")[2].split()[1])
                matches += [int(path.name)] * (word.encode() in (path / "cmdline").read_bytes())

        def is_descendant(pid):
            return pid == self._trainer.pid or (pid in parents and is_descendant(parents[pid]))

        return sorted(pid for pid in matches if is_descendant(pid))
