"""Preflight checks: whether this node would start and could talk to its peers. Starts and modifies nothing."""

import contextlib
import errno
import fcntl
import ipaddress
import logging
import os
import pwd
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey

from appliance.common.errors import ConfigurationError, StateError
from appliance.config.config import Config
from appliance.consensus import raftos_shim
from appliance.pki.certificates import get_cluster_name
from appliance.pki.identity import NodeIdentity, read_certificate
from appliance.pki.trust_store import TrustStore
from appliance.storage.wal import ConsensusLog


def run_preflight(config: Config, file: Path) -> tuple[NodeIdentity, list[str]]:
    """Run all checks; return the node's identity and any warnings.

    Raises OperatorError if the node can't start, or if it has never run and could not talk to its peers.
    """
    identity = NodeIdentity.load(config.identity, config.node)
    if config.consensus.engine == "raftos":
        raftos_shim.require_raftos()
        raftos_shim.read_shared_secret(config.consensus)
    crypto_warnings = check_cryptography(config)
    _check_state_directory(config.state)
    has_run = os.path.exists(config.state / "consensus" / "log")
    if not _is_running(config.state):
        _check_log(config.state / "consensus")
        _check_listeners(config, file)
    config_warnings = [
        f"{file}: {warning}" for warning in (*_cluster_name_warnings(config), *_peer_address_warnings(config))
    ]
    # The committed membership overrides the configured one: a removed member may still be listed in the file.
    if config_warnings and not has_run:
        raise ConfigurationError(config_warnings[0])
    return identity, config_warnings + crypto_warnings


def check_cryptography(config: Config) -> list[str]:
    """Return warnings about missing cryptographic algorithms. Raises ConfigurationError if the node requires one."""
    try:
        MLKEM768PrivateKey.generate()
    except UnsupportedAlgorithm:
        problem = (
            "the installed cryptography package lacks ML-KEM (install its wheel from PyPI, "
            "or build it with OpenSSL 3.5 or newer)"
        )
        if config.envelopes.seal != "rsa":
            raise ConfigurationError(f'envelopes.seal is "{config.envelopes.seal}", but {problem}') from None
        return [f'{problem}, so this node can\'t take part in a study with privacy.exchange = "sum"']
    return []


def _check_state_directory(state: Path) -> None:
    """Raise StateError unless this process can read and write everything in the state directory."""
    # os.path.exists returns False for inaccessible paths, where Path.exists would raise.
    nearest = next(directory for directory in (state, *state.parents) if os.path.exists(directory))
    if not (nearest.is_dir() and os.access(nearest, os.W_OK | os.X_OK)):
        raise StateError(f"{nearest} can't be written{_by_current_user()}; the node keeps its state in {state}")
    for part in ("consensus", "models", "update", "locks"):
        for directory, _, names in os.walk(state / part, onerror=_raise_unreadable):
            for path in (Path(directory, name) for name in names):
                if not os.access(path, os.R_OK | os.W_OK):
                    raise StateError(
                        f"{path} can't be read and written{_by_current_user()}; make that user own all of {state}"
                    )


def _raise_unreadable(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise StateError(f"{error.filename} can't be read{_by_current_user()} ({error.strerror})")


def _by_current_user() -> str:
    with contextlib.suppress(KeyError):
        return f" by the user {pwd.getpwuid(os.geteuid()).pw_name}"
    return ""


def _is_running(state: Path) -> bool:
    """Return whether a node is using this state directory, and so its ports. True if that can't be determined."""
    try:
        handle = os.open(state / "lock", os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    try:
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return True
    finally:
        os.close(handle)
    return False


def _check_log(directory: Path) -> None:
    """Open the consensus log as at startup. That rewrites the log, so work on a copy."""
    if not os.path.exists(directory):
        return
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as temp_dir:
        copy = Path(temp_dir, "consensus")
        logging.disable(logging.WARNING)  # repairs affect only the copy
        try:
            shutil.copytree(directory, copy, ignore=shutil.ignore_patterns("*.unreadable*", "lock"))
            ConsensusLog(copy).close()
        except StateError as error:
            raise StateError(str(error).replace(str(copy), str(directory))) from None
        except (OSError, shutil.Error) as error:
            raise StateError(f"{directory} can't be read{_by_current_user()} ({error})") from None
        finally:
            logging.disable(logging.NOTSET)


def _check_listeners(config: Config, file: Path) -> None:
    """Reject addresses and ports that can't be bound, except privileged ports (443) that the service may bind."""
    member, key = config.me, f"cluster.members.{config.node}"
    tcp, udp = socket.SOCK_STREAM, socket.SOCK_DGRAM
    listeners = [
        (f"{key}.host", f"{key}.mesh_port", member.host, member.mesh_port, tcp),
        ("operator.port", "operator.port", "127.0.0.1", config.operator.port, tcp),
    ]
    if config.consensus.engine == "raftos":
        listeners.append((f"{key}.host", f"{key}.consensus_port", member.host, member.consensus_port, udp))
    if config.operator.metrics is not None:
        host, _, port = config.operator.metrics.rpartition(":")
        listeners.append(("operator.metrics", "operator.metrics", host.strip("[]"), int(port), tcp))
    with contextlib.ExitStack() as stack:
        for host_key, port_key, host, number, kind in listeners:
            try:
                stack.enter_context(_bind(host, number, kind))
            except OSError as error:
                problem = ""
                if error.errno == errno.EADDRINUSE:
                    problem = f"{port_key}: port {number} is in use; stop the process using it, or choose another port"
                elif error.errno == errno.EADDRNOTAVAIL and _has_network():
                    problem = f"{host_key}: {host} is not an address of this machine"
                elif error.errno == socket.EAI_NONAME and _has_network():
                    problem = _unknown_host_message(host_key, host)
                if problem:
                    raise ConfigurationError(f"{file}: {problem}") from None


def _bind(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    family, _, _, _, address = socket.getaddrinfo(host, port, type=kind)[0]
    if kind == socket.SOCK_STREAM:
        return socket.create_server(address, family=family)
    sock = socket.socket(family, kind)
    try:
        sock.bind(address)
    except OSError:
        sock.close()
        raise
    return sock


def _has_network() -> bool:
    """Return whether this process sees the host's network. A container that only runs commands does not."""
    return any(name != "lo" for _, name in socket.if_nameindex())


def _cluster_name_warnings(config: Config) -> Iterator[str]:
    files = config.identity
    authority = TrustStore.read(files.ca).find_issuer(read_certificate(files.certificate))
    ca_cluster = "" if authority is None else get_cluster_name(authority)
    if ca_cluster and ca_cluster != config.cluster.name:
        yield (
            f"cluster.name: is {config.cluster.name}, but the CA in {files.ca} belongs to {ca_cluster}; nodes with "
            "different cluster names can't communicate"
        )


def _peer_address_warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each peer whose configured host can't be right."""
    if not _has_network():
        return
    hosts = {name: _parse_address(member.host) for name, member in sorted(config.cluster.members.items())}
    has_remote_hosts = any(address is not None and not _is_local_address(address) for address in hosts.values())
    for name in config.peers:
        address, host = hosts[name], config.cluster.members[name].host
        key = f"cluster.members.{name}.host"
        if address is None:
            if _is_unresolvable(host):
                yield _unknown_host_message(key, host)
        elif address.is_unspecified or address.is_multicast:
            yield f"{key}: {host} is not a unicast address; use the address at which {name} is reachable"
        elif address.is_loopback and has_remote_hosts:
            yield f"{key}: {host} is a loopback address; use the address at which the other nodes reach {name}"


def _unknown_host_message(key: str, host: str) -> str:
    return f"{key}: can't resolve the host name {host}; correct it, or use an IP address"


def _parse_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address; return None for a host name."""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host)
    return None


def _is_local_address(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind((str(address), 0))
        except OSError:
            return False
    return True


def _is_unresolvable(host: str) -> bool:
    """Return whether a host name does not resolve. False if DNS is temporarily unavailable."""
    try:
        socket.getaddrinfo(host, None)
    except socket.gaierror as error:
        return error.errno == socket.EAI_NONAME
    return False
