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
    name_warnings = () if identities.shared is None else _cluster_name_warnings(config)
    config_warnings = [f"{file}: {warning}" for warning in (*name_warnings, *_peer_address_warnings(config, proxy))]
    # The committed membership overrides the configured one: a removed member may still be listed in the file.
    # With a cluster file, an address is another organisation's to correct, and this node can start meanwhile.
    if config_warnings and not has_run and config.cluster.file is None:
        raise ConfigurationError(config_warnings[0])
    return files.identity, config_warnings + warnings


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
            raise error.for_original(str(directory), str(copy)) from None
        except (OSError, shutil.Error) as error:
            raise StateError(f"{directory} can't be read{_by_current_user()} ({error})") from None
        finally:
            logging.disable(logging.NOTSET)


def _check_listeners(config: Config, file: Path) -> list[str]:
    """Reject addresses and ports that can't be bound. Return warnings of privileged ports, which a service may bind."""
    member, key, warnings = config.me, f"cluster.members.{config.node}", []
    tcp, udp = socket.SOCK_STREAM, socket.SOCK_DGRAM
    listeners = [("operator.port", "operator.port", "127.0.0.1", config.operator.port, tcp)]
    if (mesh := find_listen_address(config.node, member, config.network.listen)) is not None:
        host = "0.0.0.0" if mesh.host == ALL_INTERFACES else mesh.host  # noqa: S104 - IPv6 may be disabled
        listeners.insert(0, (mesh.host_key, mesh.port_key, host, mesh.port, tcp))
    if config.consensus.engine == "raftos":
        listeners.append((f"{key}.host", f"{key}.consensus_port", member.host, member.consensus_port, udp))
    if config.operator.metrics is not None:
        listeners.append(("operator.metrics", "operator.metrics", *split_host_port(config.operator.metrics), tcp))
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
                    problem += "; behind NAT, set network.listen" if host_key == f"{key}.host" else ""
                elif error.errno == errno.EACCES:
                    warnings.append(f"{file}: {ListenAddress(host, number, host_key, port_key).describe_error(error)}")
                elif error.errno == socket.EAI_NONAME and _has_network():
                    problem = _unknown_host_message(host_key, host)
                if problem:
                    raise ConfigurationError(f"{file}: {problem}") from None
    return warnings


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


def _identity_warnings(identities: Identities) -> Iterator[str]:
    if identities.shared_error:
        yield f"{identities.shared_error} (after the move to own trust anchors, remove [identity] from node.toml)"
    for files in filter(None, (identities.shared, identities.own)):
        if warning := find_crl_expiry(files.identity.trust, files.identity.node, datetime.now(UTC)):
            yield f"the revocation list {warning}"


def _network_warnings(config: Config, proxy: Proxy | None, file: Path) -> Iterator[str]:
    """Yield warnings about this site's own settings. None of them keeps the node from starting."""
    network, me = config.network, config.me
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
    dialed = [each for each in config.peers if not config.cluster.members[each].is_outbound_only]
    remote = [each for each in dialed if _is_remote(config.cluster.members[each].host)]
    if me.is_outbound_only or not remote or not _has_network():
        return
    # With ``network.listen``, it does not matter how this machine resolves its own name.
    if is_loopback_host(me.host) or (network.listen is None and any(each.is_loopback for each in _resolve(me.host))):
        key = f"cluster.members.{config.node}.host" if config.cluster.file is None else "this member's address"
        remedy = "use the machine's own address" + ("" if is_loopback_host(me.host) else ", or set network.listen")
        yield f"{key}: {me.host} is a loopback address here, so {remote[0]} can't reach this node; {remedy}"


def _is_remote(host: str) -> bool:
    return bool(addresses := _resolve(host)) and not any(map(_is_local_address, addresses))


def _resolve(host: str) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    if ":" in host and parse_ip(host) is None:
        return []
    try:
        return [ipaddress.ip_address(each[4][0]) for each in socket.getaddrinfo(host, None)]
    except (OSError, UnicodeError):
        return []


def _peer_address_warnings(config: Config, proxy: Proxy | None) -> Iterator[str]:
    """Yield a warning for each peer whose host can't be right. A proxy resolves the hosts that it connects to."""
    if not _has_network():
        return
    members, overrides = config.cluster.members, config.network.addresses
    tcp, addresses = TcpDialer(proxy, overrides), [parse_ip(member.host) for member in members.values()]
    has_remote_hosts = any(address is not None and not _is_local_address(address) for address in addresses)
    for name in config.peers:
        host, port = tcp.get_address(name, members[name])
        key = f"cluster.members.{name}.host" if config.cluster.file is None else f"the address of {name}"
        key, address = f"network.addresses.{name}" if name in overrides else key, parse_ip(host)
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
