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
from datetime import UTC, datetime
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey

from appliance.cluster.consensus import raftos_shim
from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.mesh.listen_address import ListenAddress, find_listen_address
from appliance.cluster.mesh.proxy import Proxy
from appliance.cluster.mesh.proxy_settings import load_proxy, parse_proxy
from appliance.cluster.mesh.tcp import TcpDialer
from appliance.cluster.pki.certificates import get_cluster_name
from appliance.cluster.pki.identity import NodeIdentity, read_certificate
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import ConfigurationError, StateError
from appliance.common.ids import NodeName
from appliance.config.config import Config
from appliance.node.membership.crl_expiry import find_crl_expiry
from appliance.node.membership.identities import Identities, load_identities
from appliance.protocol.settings import (
    ALL_INTERFACES,
    PROXY_FROM_ENVIRONMENT,
    is_loopback_host,
    parse_ip,
    split_host_port,
)


def run_preflight(config: Config, file: Path) -> tuple[NodeIdentity, list[str]]:
    """Run all checks; return the node's identity and any warnings.

    Raises OperatorError if the node can't start, or if it has never run and could not talk to its peers.
    """
    identities = load_identities(config)
    files = identities.own or identities.shared
    assert files is not None  # noqa: S101 - a node has an identity

    proxy = load_proxy(config.network, os.environ)
    if config.consensus.engine == "raftos":
        raftos_shim.require_raftos()
        raftos_shim.read_shared_secret(config.consensus)

    warnings = [*check_cryptography(config), *_identity_warnings(identities)]
    warnings += [f"{file}: {warning}" for warning in _network_warnings(config, proxy, file)]

    _check_state_directory(config.state)
    has_run = os.path.exists(config.state / "consensus" / "log")
    if not _is_running(config.state):
        _check_log(config.state / "consensus")
        warnings += _check_listeners(config, file)

    config_warnings: list[str] = []
    if identities.shared is not None:
        config_warnings += [f"{file}: {warning}" for warning in _cluster_name_warnings(config)]
    config_warnings += [f"{file}: {warning}" for warning in _peer_address_warnings(config, proxy)]

    # The committed membership overrides the configured one: a removed member may still be listed in the file.
    # With a cluster file, an address is another organization's to correct, and this node can start meanwhile.
    if config_warnings and not has_run and config.cluster.file is None:
        raise ConfigurationError(config_warnings[0])
    return files.identity, config_warnings + warnings


def check_cryptography(config: Config) -> list[str]:
    """Return a warning if ML-KEM is unavailable. Raises ConfigurationError if ``envelopes.seal`` requires ML-KEM."""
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
    if not nearest.is_dir() or not os.access(nearest, os.W_OK | os.X_OK):
        raise StateError(f"{nearest} can't be written{_by_current_user()}; the node keeps its state in {state}")

    for part in ("consensus", "models", "update", "locks"):
        for directory, _, names in os.walk(state / part, onerror=_raise_unreadable):
            for name in names:
                path = Path(directory, name)
                if not os.access(path, os.R_OK | os.W_OK):
                    raise StateError(
                        f"{path} can't be read and written{_by_current_user()}",
                        remedy=f"make that user own all of {state}",
                    )


def _raise_unreadable(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise StateError(f"{error.filename} can't be read{_by_current_user()} ({error.strerror})")


def _by_current_user() -> str:
    """Return " by the user NAME" for an error message, or "" if the process's user has no name."""
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(os.geteuid())
        return f" by the user {user.pw_name}"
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
            raise error.with_original_paths(str(directory), str(copy)) from None
        except (OSError, shutil.Error) as error:
            raise StateError(f"{directory} can't be read{_by_current_user()} ({error})") from None
        finally:
            logging.disable(logging.NOTSET)


def _check_listeners(config: Config, file: Path) -> list[str]:
    """Reject addresses and ports that can't be bound. Return warnings of privileged ports, which a service may bind."""
    warnings = []
    with contextlib.ExitStack() as stack:
        for address, kind in _listeners(config):
            try:
                stack.enter_context(_bind(address.host, address.port, kind))
            except OSError as error:
                if error.errno == errno.EACCES:
                    warnings.append(f"{file}: {address.describe_error(error)}")
                elif problem := _describe_bind_error(config, address, error):
                    raise ConfigurationError(f"{file}: {problem}") from None
    return warnings


def _listeners(config: Config) -> list[tuple[ListenAddress, socket.SocketKind]]:
    """Return the address and the socket type of each port on which the node listens."""
    member = config.me
    listeners = []

    mesh = find_listen_address(config.node, member, config.network.listen)
    if mesh is not None:
        host = "0.0.0.0" if mesh.host == ALL_INTERFACES else mesh.host  # noqa: S104 - IPv6 may be disabled
        address = ListenAddress(host=host, port=mesh.port, host_key=mesh.host_key, port_key=mesh.port_key)
        listeners.append((address, socket.SOCK_STREAM))

    address = ListenAddress(
        host="127.0.0.1", port=config.operator.port, host_key="operator.port", port_key="operator.port"
    )
    listeners.append((address, socket.SOCK_STREAM))

    if config.consensus.engine == "raftos":
        key = f"cluster.members.{config.node}"
        address = ListenAddress(
            host=member.host, port=member.consensus_port, host_key=f"{key}.host", port_key=f"{key}.consensus_port"
        )
        listeners.append((address, socket.SOCK_DGRAM))

    if config.operator.metrics is not None:
        host, port = split_host_port(config.operator.metrics)
        address = ListenAddress(host=host, port=port, host_key="operator.metrics", port_key="operator.metrics")
        listeners.append((address, socket.SOCK_STREAM))
    return listeners


def _describe_bind_error(config: Config, address: ListenAddress, error: OSError) -> str:
    """Return the setting that the operator must correct, and why; "" if the error does not prove a setting wrong."""
    if error.errno == errno.EADDRINUSE:
        return f"{address.port_key}: port {address.port} is in use; stop the process using it, or choose another port"

    if error.errno == errno.EADDRNOTAVAIL and _has_network():
        problem = f"{address.host_key}: {address.host} is not an address of this machine"
        if address.host_key == f"cluster.members.{config.node}.host":
            problem += "; behind NAT, set network.listen"
        return problem

    if error.errno == socket.EAI_NONAME and _has_network():
        return _unknown_host_message(address.host_key, address.host)
    return ""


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
    trust = TrustStore.read(files.ca)
    authority = trust.find_issuer(read_certificate(files.certificate))
    if authority is None:
        return

    ca_cluster = get_cluster_name(authority)
    if ca_cluster and ca_cluster != config.cluster.name:
        yield (
            f"cluster.name: is {config.cluster.name}, but the CA in {files.ca} belongs to {ca_cluster}; nodes with "
            "different cluster names can't communicate"
        )


def _identity_warnings(identities: Identities) -> Iterator[str]:
    if identities.shared_error:
        yield f"{identities.shared_error} (after the move to own trust anchors, remove [identity] from node.toml)"

    for files in (identities.shared, identities.own):
        if files is None:
            continue
        if warning := find_crl_expiry(files.identity.trust, files.identity.node, datetime.now(UTC)):
            yield f"the revocation list {warning}"


def _network_warnings(config: Config, proxy: Proxy | None, file: Path) -> Iterator[str]:
    """Yield warnings about this site's own settings. None of them keeps the node from starting."""
    network = config.network
    if network.proxy == PROXY_FROM_ENVIRONMENT:
        if proxy is None:
            yield 'network.proxy: is "environment", but HTTPS_PROXY is not set here; without it, the node uses no proxy'
    elif network.proxy is not None and parse_proxy(network.proxy).credentials:
        yield f"network.proxy: the trainer can read the password in {file.name}; use network.proxy_credentials"

    for name in sorted(network.addresses.keys() - config.cluster.members.keys()):
        yield f"network.addresses.{name}: has no effect, unless a member of this name has been added since"

    members = config.cluster.members.values()
    if len(members) > 1 and all(member.is_outbound_only for member in members):
        yield "all members are outbound only, so none can reach another; at least one must accept connections"

    yield from _loopback_warnings(config)


def _loopback_warnings(config: Config) -> Iterator[str]:
    """Yield a warning if this node listens on a loopback address, although a peer is on another machine."""
    me = config.me
    members = config.cluster.members
    dialed = [peer for peer in config.peers if not members[peer].is_outbound_only]
    remote = [peer for peer in dialed if _is_remote(members[peer].host)]
    if me.is_outbound_only or not remote or not _has_network():
        return

    if is_loopback_host(me.host):
        remedy = "use the machine's own address"
    elif config.network.listen is not None:
        return  # with ``network.listen``, it does not matter how this machine resolves its own name
    elif any(address.is_loopback for address in _resolve(me.host)):
        remedy = "use the machine's own address, or set network.listen"
    else:
        return

    if config.cluster.file is None:
        key = f"cluster.members.{config.node}.host"
    else:
        key = "this member's address"
    yield f"{key}: {me.host} is a loopback address here, so {remote[0]} can't reach this node; {remedy}"


def _is_remote(host: str) -> bool:
    """Return whether a host resolves, and none of its addresses belongs to this machine."""
    addresses = _resolve(host)
    if not addresses:
        return False
    return not any(_is_local_address(address) for address in addresses)


def _resolve(host: str) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return a host's IP addresses, or an empty list if the host is malformed or does not resolve."""
    if ":" in host and parse_ip(host) is None:
        return []

    try:
        records = socket.getaddrinfo(host, None)
    except (OSError, UnicodeError):
        return []
    return [ipaddress.ip_address(socket_address[0]) for *_, socket_address in records]


def _peer_address_warnings(config: Config, proxy: Proxy | None) -> Iterator[str]:
    """Yield a warning for each peer whose host can't be right. A proxy resolves the hosts that it connects to."""
    if not _has_network():
        return

    members = config.cluster.members
    overrides = config.network.addresses
    tcp = TcpDialer(proxy, overrides)
    addresses = [parse_ip(member.host) for member in members.values()]
    has_remote_hosts = any(address is not None and not _is_local_address(address) for address in addresses)

    for name in config.peers:
        host, port = tcp.get_address(name, members[name])
        key = _peer_address_key(config, name)
        address = parse_ip(host)

        if address is None and ":" in host:
            yield f"{key}: {host} is no host name or IP address; the port is a separate setting"
        elif members[name].is_outbound_only or tcp.get_proxy(host, port) is not None:
            continue
        elif address is None:
            if _is_unresolvable(host):
                yield f"{_unknown_host_message(key, host)}; if only a proxy resolves it, set network.proxy"
        elif address.is_unspecified or address.is_multicast:
            yield f"{key}: {host} is not a unicast address; use the address at which {name} is reachable"
        elif address.is_loopback and has_remote_hosts and name not in overrides:  # an override may be a local tunnel
            yield f"{key}: {host} is a loopback address; use the address at which the other nodes reach {name}"


def _peer_address_key(config: Config, peer: NodeName) -> str:
    """Return how a message names the setting from which a peer's address comes."""
    if peer in config.network.addresses:
        return f"network.addresses.{peer}"
    if config.cluster.file is None:
        return f"cluster.members.{peer}.host"
    return f"the address of {peer}"


def _unknown_host_message(key: str, host: str) -> str:
    return f"{key}: can't resolve the host name {host}; correct it, or use an IP address"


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
    except UnicodeError:  # e.g. two consecutive dots
        return True
    return False
