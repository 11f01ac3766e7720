"""Checks whether this node would start, and the others would hear it, without starting it or changing anything."""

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
from appliance.pki.certificates import cluster_of
from appliance.pki.identity import NodeIdentity, read_certificate
from appliance.pki.trust_store import TrustStore
from appliance.storage.wal import ConsensusLog


def examine(config: Config, file: Path) -> tuple[NodeIdentity, list[str]]:
    """Return the node's identity, and what may be wrong though the node has run like this before.

    Raises OperatorError if it can't start, or if it is new and the others would not hear it.
    """
    identity = NodeIdentity.load(config.identity, config.node)
    if config.consensus.engine == "raftos":
        raftos_shim.require()
        raftos_shim.read_secret(config.consensus)
    limits = check_cryptography(config)
    _check_folder(config.state)
    has_run = os.path.exists(config.state / "consensus" / "log")
    if not _is_running(config.state):
        _check_log(config.state / "consensus")
        _check_listeners(config, file)
    doubts = [f"{file}: {doubt}" for doubt in (*_doubts_of_name(config), *_doubts_of_peers(config))]
    # What a running cluster has agreed on counts more than these keys: a member that has left may still be in the file.
    if doubts and not has_run:
        raise ConfigurationError(doubts[0])
    return identity, doubts + limits


def check_cryptography(config: Config) -> list[str]:
    """Return warnings about what the installed cryptography lacks. Raises ConfigurationError if the node needs it."""
    try:
        MLKEM768PrivateKey.generate()
    except UnsupportedAlgorithm:
        lack = (
            "the installed package cryptography has no ML-KEM (install its wheel from PyPI, "
            "or build it with OpenSSL 3.5 or newer)"
        )
        if config.envelopes.seal != "rsa":
            raise ConfigurationError(f'envelopes.seal is "{config.envelopes.seal}", and {lack}') from None
        return [f'{lack}, so this node can\'t take part in a study with privacy.exchange = "sum"']
    return []


def _check_folder(state: Path) -> None:
    """Refuse a state folder in which this process can't read and write everything."""
    # os.path.exists is also False for what can't be looked up, where Path.exists would raise.
    nearest = next(folder for folder in (state, *state.parents) if os.path.exists(folder))
    if not (nearest.is_dir() and os.access(nearest, os.W_OK | os.X_OK)):
        raise StateError(f"{nearest} can't be written{_by()}; the node keeps its state in {state}")
    for part in ("consensus", "models", "update", "locks"):
        for folder, _, names in os.walk(state / part, onerror=_refuse):
            for path in (Path(folder, name) for name in names):
                if not os.access(path, os.R_OK | os.W_OK):
                    raise StateError(f"{path} can't be read and written{_by()}; give the whole folder {state} to it")


def _refuse(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise StateError(f"{error.filename} can't be read{_by()} ({error.strerror})")


def _by() -> str:
    with contextlib.suppress(KeyError):
        return f" by the user {pwd.getpwuid(os.geteuid()).pw_name}"
    return ""


def _is_running(state: Path) -> bool:
    """Tell whether a node uses this folder, and so its files and its ports. True also if that can't be found out."""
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


def _check_log(folder: Path) -> None:
    """Read the consensus log as a start does, which writes it anew: so in a copy."""
    if not os.path.exists(folder):
        return
    with tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as place:
        copy = Path(place, "consensus")
        logging.disable(logging.WARNING)  # it repairs only the copy
        try:
            shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("*.unreadable*", "lock"))
            ConsensusLog(copy).close()
        except StateError as error:
            raise StateError(str(error).replace(str(copy), str(folder))) from None
        except (OSError, shutil.Error) as error:
            raise StateError(f"{folder} can't be read{_by()} ({error})") from None
        finally:
            logging.disable(logging.NOTSET)


def _check_listeners(config: Config, file: Path) -> None:
    """Refuse addresses and ports that can't be opened, but not ports that perhaps the service may open, such as 443."""
    me, key = config.me, f"cluster.members.{config.node}"
    tcp, udp = socket.SOCK_STREAM, socket.SOCK_DGRAM
    wanted = [
        (f"{key}.host", f"{key}.mesh_port", me.host, me.mesh_port, tcp),
        ("operator.port", "operator.port", "127.0.0.1", config.operator.port, tcp),
    ]
    if config.consensus.engine == "raftos":
        wanted.append((f"{key}.host", f"{key}.consensus_port", me.host, me.consensus_port, udp))
    if config.operator.metrics is not None:
        host, _, port = config.operator.metrics.rpartition(":")
        wanted.append(("operator.metrics", "operator.metrics", host.strip("[]"), int(port), tcp))
    with contextlib.ExitStack() as stack:
        for host_key, port_key, host, number, kind in wanted:
            try:
                stack.enter_context(_opened(host, number, kind))
            except OSError as error:
                problem = ""
                if error.errno == errno.EADDRINUSE:
                    problem = f"{port_key}: port {number} is in use; end what uses it, or choose another port"
                elif error.errno == errno.EADDRNOTAVAIL and _has_network():
                    problem = f"{host_key}: {host} is not an address of this machine"
                elif error.errno == socket.EAI_NONAME and _has_network():
                    problem = _no_machine(host_key, host)
                if problem:
                    raise ConfigurationError(f"{file}: {problem}") from None


def _opened(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    family, _, _, _, place = socket.getaddrinfo(host, port, type=kind)[0]
    if kind == socket.SOCK_STREAM:
        return socket.create_server(place, family=family)
    opened = socket.socket(family, kind)
    try:
        opened.bind(place)
    except OSError:
        opened.close()
        raise
    return opened


def _has_network() -> bool:
    """Tell whether this process sees the machine's network; in a container for commands, it does not."""
    return any(name != "lo" for _, name in socket.if_nameindex())


def _doubts_of_name(config: Config) -> Iterator[str]:
    files = config.identity
    authority = TrustStore.read(files.ca).issuer_of(read_certificate(files.certificate))
    named = "" if authority is None else cluster_of(authority)
    if named and named != config.cluster.name:
        yield (
            f"cluster.name: is {config.cluster.name}, and the authority in {files.ca} is that of {named}; nodes with "
            "different names don't hear each other"
        )


def _doubts_of_peers(config: Config) -> Iterator[str]:
    """Yield which members can't be where the file says that they are."""
    if not _has_network():
        return
    hosts = {name: _address_of(member.host) for name, member in sorted(config.cluster.members.items())}
    is_spread = any(address is not None and not _is_here(address) for address in hosts.values())
    for name in config.peers:
        address, host = hosts[name], config.cluster.members[name].host
        key = f"cluster.members.{name}.host"
        if address is None:
            if _is_unknown(host):
                yield _no_machine(key, host)
        elif address.is_unspecified or address.is_multicast:
            yield f"{key}: {host} is the address of no machine; write the one at which {name} is reached"
        elif address.is_loopback and is_spread:
            yield f"{key}: {host} is each machine itself; write the address at which the others reach {name}"


def _no_machine(key: str, host: str) -> str:
    return f"{key}: there is no machine called {host}; correct the name, or write its address"


def _address_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return an address; None for a name."""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host)
    return None


def _is_here(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as tried:
        try:
            tried.bind((str(address), 0))
        except OSError:
            return False
    return True


def _is_unknown(host: str) -> bool:
    """Tell whether a name has no address. False if no name server can be asked now."""
    try:
        socket.getaddrinfo(host, None)
    except socket.gaierror as error:
        return error.errno == socket.EAI_NONAME
    return False
