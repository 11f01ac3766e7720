"""Flower on limited links, without TLS. Its server shares the link of a site, or has a fast one of its own."""

import shutil
from collections.abc import Sequence
from pathlib import Path

from appliance.common.errors import OperatorError
from appliance.demo.cluster_checks import wait_until
from bench.links.network import SiteNamespace
from bench.peers import foreign
from bench.peers.flower import CONNECTION, ENVIRONMENT, PYPROJECT, SUPERLINK_TIMEOUT_S
from bench.peers.programs import Programs
from bench.real_cluster import POLL_INTERVAL_S, Commit
from bench.synthetic_cluster import reported_commits
from bench.wan.cases import FAST_LINK, Case, FlowerVariant

PORT = 8000
ROUNDS = 10_000
"""The benchmark ends a run itself, as it does for p2pfl-node."""


class FlowerDeployment:
    """The processes of one run. The server is at the site with the fastest link that accepts connections.

    ``sites`` may have one more than the case, for the server alone.
    """

    def __init__(self, programs: Programs, case: Case, variant: FlowerVariant, sites: Sequence[SiteNamespace]) -> None:
        self._programs = programs
        self._variant = variant
        self._sites, links = sites[: len(case.links)], [*case.links, FAST_LINK]
        reachable = [site for site in sites if not links[site.index].outbound_only]
        self._server = max(reachable, key=lambda site: links[site.index].mbit)
        self._address = f"{self._server.address}:{PORT}"
        self._environment = {
            "P2PFL_BENCH_MB": str(case.mb),
            "P2PFL_BENCH_SITES": str(len(self._sites)),
            "FLWR_HOME": str(programs.directory / "home"),
            # The SuperLink starts flower-superexec and other programs by name.
            "PATH": f"{ENVIRONMENT.directory}/bin:/usr/bin:/bin",
        }

    def start(self) -> None:
        """Start the server and the clients. Raises OperatorError if the server does not start."""
        if self._variant in ("start_server", "fast_server"):
            self._start_legacy()
        else:
            self._start_superlink()

    def commits(self) -> list[Commit]:
        """Return the models that the server has reported, starting with the initial one."""
        return reported_commits(self._programs)

    def _start_legacy(self) -> None:
        program = ("python", "-m", "bench.peers.foreign.synthetic_flower.legacy")
        self._start_server(*program, "server", self._address, str(ROUNDS))
        for site in self._sites:
            self._start(f"client{site.index}", site, *program, "client", self._address)

    def _start_superlink(self) -> None:
        home, app = self._programs.directory / "home", self._programs.directory / "app"
        home.mkdir()
        (home / "config.toml").write_text(CONNECTION)
        shutil.copytree(Path(foreign.__file__).parent / "synthetic_flower", app / "synthetic_flower")
        project = PYPROJECT.format(rounds=ROUNDS)
        for part in ("server", "client"):
            project = project.replace(f"flower_app.{part}:app", f"synthetic_flower.{self._variant}:{part}")
        (app / "pyproject.toml").write_text(project)
        self._start_server(
            "flower-superlink", "--insecure", "--disable-runtime-dependency-installation", "--host=0.0.0.0"
        )
        for site in self._sites:
            self._start(f"supernode{site.index}", site, "flower-supernode", "--insecure", "--superlink", self._address)
        self._start("run", self._server, "flwr", "run", str(app), "bench", "--stream")

    def _start_server(self, *command: str) -> None:
        """Start the server and wait for it, because a client that connects too early loses seconds or gives up."""

        def is_listening() -> bool:
            if failure := self._programs.failure():
                raise OperatorError(failure)
            return bool(self._server.run("ss", "--no-header", "--listening", "--tcp", f"sport = :{PORT}"))

        self._start("server", self._server, *command)
        wait_until(is_listening, "Flower's server", SUPERLINK_TIMEOUT_S, POLL_INTERVAL_S)

    def _start(self, name: str, site: SiteNamespace, program: str, *arguments: str) -> None:
        self._programs.start(name, *site.command(ENVIRONMENT.program(program), *arguments), **self._environment)
