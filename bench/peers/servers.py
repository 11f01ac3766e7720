"""NVFlare and Flower on the loopback interface, each with a server and with sites that train nothing.

Start them only in the benchmark's namespaces, from which nothing can reach another machine.
"""

import json
import subprocess
from collections.abc import Callable

from appliance.common.errors import OperatorError
from appliance.demo.cluster_checks import wait_until
from bench.peers import flower
from bench.peers.environments import Environment
from bench.peers.programs import Programs

NVFLARE_VERSION = "2.9.0"
NVFLARE = Environment("nvflare", (f"nvflare=={NVFLARE_VERSION}", "numpy"), "import nvflare.client", has_torch=False)
FLOWER = Environment("flower-numpy", flower.ENVIRONMENT.requirements, flower.ENVIRONMENT.check, has_torch=False)
SERVER = "server"
PORT = 25500
ROUNDS = 10_000
"""The benchmark ends a run itself, as it does for p2pfl-node."""
START_TIMEOUT_S = 120.0

_HOST = "localhost"
_ADMIN = "admin@example.org"
_BUILDERS = (
    "workspace.WorkspaceBuilder",
    "static_file.StaticFileBuilder",
    "cert.CertBuilder",
    "signature.SignatureBuilder",
)


def start_nvflare(programs: Programs, sites: list[str], megabytes: float) -> None:
    """Provision a project with mutual TLS, start its server and its sites, and submit FedAvg."""
    (programs.directory / "project.yml").write_text(json.dumps(_nvflare_project(sites)))
    programs.run("provision", NVFLARE.program("nvflare"), "provision", "-p", "project.yml", "-w", "kits")
    kits = programs.directory / "kits/bench/prod_00"
    python = NVFLARE.program("python")
    variables = _variables(NVFLARE, sites, megabytes)

    def start(name: str, kit: str, role: str) -> None:
        # This is the command of the kit's start.sh, which would detach it.
        command = (python, "-m", f"nvflare.private.fed.app.{role}.{role}_train", "-m", str(kits / kit))
        settings = ("secure_train=true", f"uid={kit}", "org=bench", "config_folder=")
        programs.start(name, *command, "-s", f"fed_{role}.json", "--set", *settings, **variables)

    start(SERVER, _HOST, "server")
    _wait(programs, _is_listening, "NVFlare's server")
    for site in sites:
        start(site, site, "client")
    # A job that lacks a site is scheduled again only after a long pause.
    log = programs.directory / f"{SERVER}.log"
    _wait(programs, lambda: f"Total clients: {len(sites)}" in log.read_text(), "NVFlare's sites")
    submit = (python, "-m", "bench.peers.foreign.synthetic_nvflare.submit", str(kits / _ADMIN), str(ROUNDS))
    programs.run("submit", *submit, **variables)


def start_flower(programs: Programs, sites: list[str], megabytes: float) -> None:
    """Start FedAvg with ``start_server``, which is Flower's fastest deployment, without TLS."""
    command = (FLOWER.program("python"), "-m", "bench.peers.foreign.synthetic_flower.legacy")
    address = f"127.0.0.1:{PORT}"
    variables = _variables(FLOWER, sites, megabytes)
    programs.start(SERVER, *command, "server", address, str(ROUNDS), **variables)
    _wait(programs, _is_listening, "Flower's server")
    for site in sites:
        programs.start(site, *command, "client", address, **variables)


def _nvflare_project(sites: list[str]) -> dict[str, object]:
    participants = [
        {"name": _HOST, "type": "server", "org": "bench", "fed_learn_port": PORT},
        {"name": _ADMIN, "type": "admin", "org": "bench", "role": "project_admin"},
        *({"name": site, "type": "client", "org": "bench"} for site in sites),
    ]
    builders = [{"path": f"nvflare.lighter.impl.{builder}"} for builder in _BUILDERS]
    return {"api_version": 3, "name": "bench", "description": "", "participants": participants, "builders": builders}


def _variables(environment: Environment, sites: list[str], megabytes: float) -> dict[str, str]:
    return {
        "P2PFL_BENCH_MB": str(megabytes),
        "P2PFL_BENCH_SITES": str(len(sites)),
        "PATH": f"{environment.directory}/bin:/usr/bin:/bin",
    }


def _is_listening() -> bool:
    return bool(subprocess.check_output(["ss", "--no-header", "--listening", "--tcp", f"sport = :{PORT}"]))


def _wait(programs: Programs, condition: Callable[[], bool], what: str) -> None:
    def checked() -> bool:
        if failure := programs.failure():
            raise OperatorError(failure)
        return condition()

    wait_until(checked, what, START_TIMEOUT_S)
