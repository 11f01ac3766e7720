"""Preflight checks reject a configuration that can't start or is unreachable, and name the file and the key."""

import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.hard_state import HardState
from appliance.cluster.raft.messages import Entry
from appliance.common.errors import ConfigurationError, OperatorError, StateError
from appliance.config.config import Config, load
from appliance.node import preflight
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.preflight import run_preflight
from appliance.system.files import lock_directory
from tests.ports import free_ports

FILE = Path("node.toml")

pytestmark = pytest.mark.slow


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Config:
    """The configuration of node0 of three, never started, on a machine with a network."""
    monkeypatch.setattr(preflight, "_has_network", lambda: True)
    return load(create_cluster(tmp_path / "c", ClusterPlan(nodes=3, base_port=free_ports(30)))[0])


def _with_hosts(config: Config, **hosts: str) -> Config:
    members = {name: replace(config.cluster.members[name], host=host) for name, host in hosts.items()}
    return replace(config, cluster=replace(config.cluster, members={**config.cluster.members, **members}))


def _run_once(config: Config) -> None:
    """Write a log with one entry, as if the node had run before."""
    with ConsensusLog(config.state / "consensus") as log:
        log.save(HardState(1, "node0"), None, None, [Entry(1, 1, "leads", b"node0")])


def test_new_node_passes_without_side_effects(config: Config) -> None:
    identity, warnings = run_preflight(config, FILE)
    assert (identity.node, warnings) == ("node0", [])
    assert not (config.state / "consensus").exists(), "nothing is changed"


def test_cluster_name_that_differs_from_ca_is_rejected(config: Config) -> None:
    wrong = replace(config, cluster=replace(config.cluster, name="p2pfi"))
    with pytest.raises(ConfigurationError, match=r"^node.toml: cluster.name: is p2pfi, .* belongs to p2pfl;"):
        run_preflight(wrong, FILE)


def _unknown_host(*_: object, **__: object) -> None:
    raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def _dns_unavailable(*_: object, **__: object) -> None:
    raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ({"node1": "0.0.0.0"}, "cluster.members.node1.host: 0.0.0.0 is not a unicast"),  # noqa: S104
        ({"node1": "::"}, "cluster.members.node1.host: :: is not a unicast"),
        ({"node2": "192.0.2.7"}, "cluster.members.node1.host: 127.0.0.1 is a loopback"),
        ({"node0": "192.0.2.7"}, "cluster.members.node0.host: 192.0.2.7 is not an address of this machine"),
    ],
)
def test_unreachable_address_is_rejected(config: Config, hosts: dict[str, str], expected: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        run_preflight(_with_hosts(config, **hosts), FILE)
    assert str(raised.value).startswith(f"node.toml: {expected}")


def test_unknown_host_name_is_rejected_unless_dns_is_down(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    real = socket.getaddrinfo

    def fake_resolver(fail: Callable[..., None]) -> Callable[..., object]:
        return lambda host, *args, **kwargs: fail() if host == "nowhere" else real(host, *args, **kwargs)

    named = _with_hosts(config, node2="nowhere")
    monkeypatch.setattr(socket, "getaddrinfo", fake_resolver(_unknown_host))
    with pytest.raises(ConfigurationError, match=r"cluster.members.node2.host: can't resolve .* nowhere"):
        run_preflight(named, FILE)
    with pytest.raises(ConfigurationError, match=r"cluster.members.node0.host: can't resolve .* nowhere"):
        run_preflight(_with_hosts(config, node0="nowhere"), FILE)
    monkeypatch.setattr(socket, "getaddrinfo", fake_resolver(_dns_unavailable))
    assert run_preflight(named, FILE)[1] == []


def test_bad_peer_address_is_only_warning_after_first_run(config: Config) -> None:
    _run_once(config)
    [warning] = run_preflight(_with_hosts(config, node1="0.0.0.0"), FILE)[1]  # noqa: S104
    assert warning.startswith("node.toml: cluster.members.node1.host")


def test_port_in_use_is_rejected(config: Config) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", config.me.consensus_port))
        run_preflight(config, FILE)  # only the raftos engine uses this port
    in_use = pytest.raises(ConfigurationError, match=r"cluster.members.node0.mesh_port: .*\d+ .*in use")
    with socket.create_server(("127.0.0.1", config.me.mesh_port)), in_use:
        run_preflight(config, FILE)
    same = replace(config, operator=replace(config.operator, metrics=f"127.0.0.1:{config.operator.port}"))
    with pytest.raises(ConfigurationError, match=r"operator.metrics: .*\d+ .*in use"):
        run_preflight(same, FILE)


def test_ports_of_running_node_are_not_reported_as_in_use(config: Config) -> None:
    handle = lock_directory(config.state)
    try:
        with socket.create_server((config.me.host, config.me.mesh_port)):
            assert run_preflight(config, FILE)[1] == []
    finally:
        os.close(handle)


def test_log_without_vote_file_is_rejected(config: Config) -> None:
    _run_once(config)
    log = config.state / "consensus" / "log"
    content = log.read_bytes()
    run_preflight(config, FILE)
    assert log.read_bytes() == content
    (config.state / "consensus" / "vote").unlink()
    with pytest.raises(StateError, match=rf"^{config.state}/consensus/vote is missing"):
        run_preflight(config, FILE)


def _preflight_error(config: Config) -> str:
    try:
        run_preflight(config, FILE)
    except OperatorError as error:
        return str(error)
    return ""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize("hidden", ["state/consensus/log", "tls/node.pem"])
def test_file_unreadable_by_service_user_is_rejected(
    config: Config, hidden: str, as_nobody: Callable[..., str]
) -> None:
    _run_once(config)
    home = config.state.parent
    assert as_nobody(home, lambda: _preflight_error(config)) == ""
    os.chown(home / hidden, 0, 0)
    (home / hidden).chmod(0o600)
    assert str(home / hidden) in as_nobody(home, lambda: _preflight_error(config))


@pytest.fixture
def as_nobody(tmp_path: Path) -> Callable[[Path, Callable[[], str]], str]:
    """Return a function that runs a callable as an unprivileged user who owns only the given directory."""
    user = 65534

    def run(home: Path, action: Callable[[], str]) -> str:
        for directory in (tmp_path, *tmp_path.parents[:3], home.parent):
            if directory.stat().st_uid == 0 and directory != Path("/"):
                directory.chmod(directory.stat().st_mode | 0o011)
        if home.stat().st_uid != user:
            for path in (home, *home.rglob("*")):
                os.chown(path, user, user)
        reading, writing = os.pipe()
        if (child := os.fork()) == 0:
            try:
                os.setgroups([])
                os.setgid(user)
                os.setuid(user)
                os.write(writing, action().encode())
            finally:
                os._exit(0)
        os.close(writing)
        with os.fdopen(reading) as pipe:
            output = pipe.read()
        os.waitpid(child, 0)
        return output

    return run
